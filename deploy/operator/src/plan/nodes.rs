//! Storage nodes. One leaves in this order: mark its claim, drain it, stop its pod, remove it, delete the claim.

use super::{Planner, Stage, step};
use crate::action::{Action, Step};
use crate::state::State;
use rangedb_diagnosis::{ServerKind, is_live};
use rangedb_proto::v1::NodeStatus;
use std::ops::ControlFlow::Continue;

impl<'a> Planner<'a> {
    /// The nodes at the addresses of pods, with their ordinals.
    fn nodes(&self) -> impl Iterator<Item = (u32, &'a NodeStatus)> + use<'a> {
        let state = self.state;
        let nodes = state.cluster().into_iter().flat_map(|it| &it.status.nodes);
        nodes.filter_map(|node| Some((state.storage.ordinal(&node.address)?, node)))
    }

    fn replicas_on(&self, node: &NodeStatus) -> usize {
        let ranges = self.state.cluster().into_iter().flat_map(|it| &it.ranges);
        ranges.flat_map(|range| &range.replicas).filter(|it| it.node_id == node.node_id).count()
    }

    /// True if the node has no replica, and gets none.
    fn is_empty(&self, node: &NodeStatus) -> bool {
        let is_silent = matches!(node.state.as_str(), "suspect" | "down");
        self.replicas_on(node) == 0 && (node.state == "drained" || is_silent)
    }

    /// The pods that the resource asks for, and those whose claims have replicas.
    fn pods_needed(&self) -> u32 {
        let State { spec, storage, .. } = self.state;
        let used =
            self.nodes().filter(|(at, it)| storage.claims.contains_key(at) && !self.is_empty(it));
        used.map(|(ordinal, _)| ordinal + 1).fold(spec.storage.replicas, u32::max)
    }

    pub(super) fn add_nodes(&self) -> Stage {
        let State { spec, storage, .. } = self.state;
        for (ordinal, node) in self.nodes().filter(|(at, _)| *at < spec.storage.replicas) {
            let Some(claim) = storage.claims.get(&ordinal) else { continue };
            if claim.leaving.as_ref().is_some_and(|it| it.id == node.node_id) {
                let message = format!("cancel the drain of node {}", node.node_id);
                return step(Action::KeepNode(claim.id.clone(), node.node_id), "Scaling", message);
            }
        }
        // A marked claim may have the data of a removed node, with which no pod can start.
        let mut claims = storage.claims.range(storage.replicas()..);
        let is_known = self.state.cluster().is_some() || claims.all(|(_, it)| it.leaving.is_none());
        if is_known && self.pods_needed() > storage.replicas() {
            return self.scale(ServerKind::Node, self.pods_needed());
        }
        Continue(())
    }

    /// A pod that starts on an empty volume joins as a new node. Draining the old one rebuilds its replicas without
    /// waiting for `node_dead_after`.
    pub(super) fn remove_lost_nodes(&mut self) -> Stage {
        for (ordinal, lost) in self.nodes().filter(|(_, node)| !is_live(node)) {
            let mut others = self.nodes().filter(|(at, it)| *at == ordinal && is_live(it));
            let Some((_, successor)) = others.next() else { continue };
            let (id, pod) = (lost.node_id, self.state.storage.pod_name(ordinal));
            let cause = format!("pod {pod} has a new volume and is node {} now", successor.node_id);
            if self.replicas_on(lost) == 0 {
                let message = format!("remove node {id}: {cause}");
                return step(Action::RemoveNode(id), "ReplacingNode", message);
            }
            let mut pending = self.state.cluster().into_iter().flat_map(|it| &it.status.pending);
            let reason = pending.next().map(|it| format!("; {}", it.reason)).unwrap_or_default();
            let message = format!("rebuild the replicas of node {id}: {cause}{reason}");
            self.blockers.push(format!("node {id} is lost"));
            // The drain does not show in the state of a silent node, so it is repeated.
            self.side_steps.push(Step {
                action: Action::DrainNode(id),
                reason: "ReplacingNode",
                message,
            });
        }
        Continue(())
    }

    /// All of them drain together, so that no replica moves twice.
    pub(super) fn remove_surplus_nodes(&mut self) -> Stage {
        let State { spec, storage, .. } = self.state;
        if self.state.cluster().is_none() {
            return Continue(());
        }
        let mut surplus: Vec<_> =
            self.nodes().filter(|(at, _)| *at >= spec.storage.replicas).collect();
        // The drain of a silent node does not show in its state, so it is repeated and must come last.
        surplus.sort_by_key(|(_, node)| !is_live(node));
        for &(ordinal, node) in &surplus {
            let id = node.node_id;
            let newest = surplus.iter().filter(|it| it.0 == ordinal).map(|it| it.1.node_id).max();
            self.mark_claim(storage, ordinal, newest.unwrap_or(id))?;
            let pod = storage.pod_name(ordinal);
            if self.is_empty(node) {
                if ordinal >= storage.replicas() && !storage.pods.contains_key(&ordinal) {
                    let message = format!("remove node {id}, which is empty and stopped");
                    return step(Action::RemoveNode(id), "RemovingNode", message);
                }
            } else if matches!(node.state.as_str(), "draining" | "drained") {
                let left = self.replicas_on(node);
                self.blockers
                    .push(format!("node {id} of pod {pod} is draining; replicas left: {left}"));
            } else {
                return step(
                    Action::DrainNode(id),
                    "Draining",
                    format!("drain node {id} of pod {pod}"),
                );
            }
        }
        for (&ordinal, pod) in storage.pods.range(spec.storage.replicas..) {
            if pod.is_serving() && surplus.iter().all(|(at, _)| *at != ordinal) {
                let name = &pod.id.name;
                self.blockers.push(format!("pod {name} is ready, but no node has its address"));
            }
        }
        if self.blockers.is_empty() && self.pods_needed() < storage.replicas() {
            return self.scale(ServerKind::Node, self.pods_needed());
        }
        Continue(())
    }
}
