//! Requests of administrators to drain nodes, to cancel a drain, and to remove nodes.

use crate::consensus::QuorumMember;
use crate::leader::LeaderState;
use crate::leader::view::{View, policy};
use crate::state::{NodeRecord, NodeState, State};
use rangedb_planner::{DrainRefusal, Liveness, can_drain, count_of};
use rangedb_proto::v1 as wire;
use rangedb_types::{NodeId, PlacementId};
use tonic::Status;

/// A request that passed all checks.
pub(super) struct CheckedState {
    /// The state to set; `None` if the node has it already.
    pub(super) state: Option<NodeState>,
    pub(super) plan: wire::NodePlan,
}

fn known(state: &State, node_id: NodeId) -> Result<&NodeRecord, Status> {
    match state.node(node_id) {
        None => Err(super::range_requests::unknown_node(node_id)),
        Some(node) if node.state == NodeState::Removed => {
            Err(Status::not_found(format!("node {node_id} was removed from the cluster")))
        }
        Some(node) => Ok(node),
    }
}

fn plan(state: &State, view: &View, node_id: NodeId, steps: Vec<String>) -> wire::NodePlan {
    let replicas_left = view.count_replicas_on(state, node_id) as u64;
    wire::NodePlan { node_id: node_id.get(), steps, replicas_left }
}

/// The placement member that runs in one process with the node, and ends with it. Of several nodes at an address, the
/// newest one has replaced the others.
fn member_beside(
    state: &State,
    members: &[QuorumMember],
    node: &NodeRecord,
) -> Option<PlacementId> {
    let is_replaced =
        state.present_nodes().any(|it| it.node_id > node.node_id && it.address == node.address);
    members.iter().find(|it| it.address == node.address && !is_replaced).map(|member| member.id)
}

/// How a server with a member is removed, as the end of a sentence.
fn server_removal_advice(node: &NodeRecord) -> String {
    format!(
        "`rangedb-cli admin servers remove {}` hands its seat to another server and removes both (with --lost if it does not run)",
        node.address
    )
}

pub(super) fn drain(leader: &LeaderState, node_id: NodeId) -> Result<CheckedState, Status> {
    let (cluster, members) = (leader.cluster_view(), leader.consensus.members());
    leader.with_state(|state, view, _| {
        let node = known(state, node_id)?;
        if node.state != NodeState::Active {
            return Ok(CheckedState { state: None, plan: plan(state, view, node_id, Vec::new()) });
        }
        can_drain(&cluster, &policy(state), node_id).map_err(|refusal| match refusal {
            DrainRefusal::UnknownNode(_) => Status::not_found(refusal.to_string()),
            DrainRefusal::NotEnoughNodes { .. } | DrainRefusal::NotEnoughSpace { .. } => {
                Status::failed_precondition(refusal.to_string())
            }
        })?;
        let leads = cluster.ranges.iter().filter(|range| range.leader == Some(node_id)).count();
        let mut plan = plan(state, view, node_id, Vec::new());
        plan.steps = vec![
            format!("place no replicas and leaderships on node {node_id} any more"),
            format!("transfer leadership of {} to other nodes", count_of(leads, "range")),
            format!("move {} to other nodes", count_of(plan.replicas_left as usize, "replica")),
            match member_beside(state, &members, node) {
                Some(id) => format!(
                    "set its state to `drained`; its server stays placement member {id}: {}",
                    server_removal_advice(node)
                ),
                None => "set its state to `drained`; then it can be removed".to_owned(),
            },
        ];
        Ok(CheckedState { state: Some(NodeState::Draining), plan })
    })
}

pub(super) fn undrain(leader: &LeaderState, node_id: NodeId) -> Result<CheckedState, Status> {
    leader.with_state(|state, view, _| {
        let node = known(state, node_id)?;
        if node.state == NodeState::Active {
            return Ok(CheckedState { state: None, plan: plan(state, view, node_id, Vec::new()) });
        }
        let steps = vec![format!("allow replicas and leaderships on node {node_id} again")];
        let plan = plan(state, view, node_id, steps);
        Ok(CheckedState { state: Some(NodeState::Active), plan })
    })
}

pub(super) fn remove(leader: &LeaderState, node_id: NodeId) -> Result<CheckedState, Status> {
    let members = leader.consensus.members();
    leader.with_state(|state, view, now| {
        let node = known(state, node_id)?;
        if let Some(id) = member_beside(state, &members, node) {
            return Err(Status::failed_precondition(format!(
                "node {node_id} is one process with placement member {id}, which would end with it; {}",
                server_removal_advice(node)
            )));
        }
        let steps = vec![
            format!("remove node {node_id}; it cannot join again with its present data"),
            "end its stream".to_owned(),
        ];
        let plan = plan(state, view, node_id, steps);
        let refuse = |why: String| Err(Status::failed_precondition(why));
        let down = view.liveness(node_id, now, state.node_dead_after()) == Liveness::Down;
        if plan.replicas_left > 0 {
            let advice = if down {
                "wait until they are repaired on other nodes"
            } else {
                "drain it, and wait until it is drained"
            };
            let replicas = count_of(plan.replicas_left as usize, "replica");
            return refuse(format!("node {node_id} still holds {replicas}; {advice}"));
        }
        if down {
            return Ok(CheckedState { state: Some(NodeState::Removed), plan });
        }
        if node.state == NodeState::Active {
            return refuse(format!(
                "node {node_id} may receive replicas at any time; drain it first, or stop it and wait until it is down"
            ));
        }
        // A node that has stopped cannot report that it is empty. It gets no replicas, and no range has one on it.
        if !view.may_use_its_address(node_id, now) {
            return Ok(CheckedState { state: Some(NodeState::Removed), plan });
        }
        let replicas = view.stats(node_id).replicas;
        // A drained node has reported that it is empty, or cannot delete its replicas.
        let is_empty = replicas == 0 && view.has_full_report(node_id);
        if node.state != NodeState::Drained && !is_empty {
            return refuse(format!(
                "node {node_id} has not reported that it is empty ({replicas} replicas are left); wait until it is drained, or stop it"
            ));
        }
        Ok(CheckedState { state: Some(NodeState::Removed), plan })
    })
}
