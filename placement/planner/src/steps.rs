//! The order of the steps that change voters and that merge ranges. The planner's own rules and the jobs of
//! administrators (`wanted`) choose the replicas and ranges; both get the next safe step from here.

use crate::cluster::{Cluster, Node};
use crate::merge_pairs::are_colocated;
use crate::{RangeView, Step};
use rangedb_types::{Replica, ReplicaRole, invariant};

/// True if the learner has caught up on a node that is up.
pub(crate) fn can_promote(cluster: &Cluster<'_>, range: &RangeView, learner: &Replica) -> bool {
    cluster.is_healthy(range, learner) && cluster.get(learner.node_id).is_some_and(Node::is_up)
}

/// The wanted change of a range's voters.
#[derive(Default)]
pub(crate) struct VoterChange {
    /// Learners for which [`can_promote`] holds. If voters leave, one is promoted for each of them.
    pub(crate) promote: Vec<Replica>,
    /// Voters that are to become learners, the most urgent first.
    pub(crate) demote: Vec<Replica>,
    /// How many of them may leave in this step.
    pub(crate) demote_max: usize,
    /// The voter that leads next, if the leader has to leave.
    pub(crate) successor: Option<Replica>,
    /// The leadership must not move yet.
    pub(crate) keeps_leader: bool,
}

/// Why the voters cannot change now.
pub(crate) enum VotersWait {
    /// The voter to demote leads the range, and cannot pass that on.
    Leader,
    /// No majority of the voters would be healthy after the change.
    Majority,
}

impl VoterChange {
    /// A transfer of the leadership if the leader has to leave, and otherwise the joint change.
    pub(crate) fn next_step(
        self,
        cluster: &Cluster<'_>,
        range: &RangeView,
    ) -> Result<Step, VotersWait> {
        let Self { mut promote, mut demote, demote_max, successor, keeps_leader } = self;
        invariant!(!range.descriptor.is_joint(), "a joint configuration ends before the next one");
        invariant!(
            promote.iter().all(|learner| range.caught_up.contains(&learner.replica_id)),
            "only a learner that has caught up is promoted"
        );
        let leads = |voter: &Replica| Some(voter.node_id) == range.leader;
        if demote.iter().take(demote_max).any(leads) {
            match successor {
                _ if keeps_leader => demote.clear(),
                Some(to) => return Ok(Step::TransferLeader { to }),
                // The replacement of another voter may be able to lead later.
                None => demote.retain(|voter| !leads(voter)),
            }
            // A sole voter needs a second one before it can transfer the leadership.
            let is_sole = range.descriptor.with_role(ReplicaRole::Voter).count() == 1;
            if demote.is_empty() && (promote.is_empty() || !is_sole) {
                return Err(VotersWait::Leader);
            }
        }
        demote.truncate(demote_max);
        if demote_max > 0 {
            promote.truncate(demote.len().max(1));
        }
        while !keeps_majority(cluster, range, &promote, &demote) {
            // Of voters that leave without a replacement, fewer may be possible.
            if !promote.is_empty() || demote.len() <= 1 {
                return Err(VotersWait::Majority);
            }
            demote.pop();
        }
        Ok(Step::ChangeVoters { promote, demote })
    }
}

fn keeps_majority(
    cluster: &Cluster<'_>,
    range: &RangeView,
    promote: &[Replica],
    demote: &[Replica],
) -> bool {
    let stay =
        range.descriptor.with_role(ReplicaRole::Voter).filter(|voter| !demote.contains(voter));
    let voters: Vec<_> = stay.chain(promote).collect();
    voters.iter().filter(|voter| cluster.is_healthy(range, voter)).count() > voters.len() / 2
}

/// What the merge of two neighbours needs next, in this order.
pub(crate) enum MergeStage {
    /// The replicas of the right range move to the nodes of the left one.
    Colocate,
    /// All replicas of both ranges catch up.
    CatchUp,
    /// The right range's replica on the node of the left range's leader takes over; `None` while it cannot lead.
    TransferLeader(Option<Replica>),
    Merge,
}

impl MergeStage {
    pub(crate) fn of(cluster: &Cluster<'_>, left: &RangeView, right: &RangeView) -> Self {
        let is_healthy = |range: &RangeView| {
            range.descriptor.replicas.iter().all(|replica| cluster.is_healthy(range, replica))
        };
        if !are_colocated(left, right) {
            Self::Colocate
        } else if !is_healthy(left) || !is_healthy(right) {
            Self::CatchUp
        } else if left.leader != right.leader {
            let to = left.leader.and_then(|node_id| right.descriptor.replica_on(node_id));
            Self::TransferLeader(to.filter(|to| cluster.could_lead(right, to)).copied())
        } else {
            Self::Merge
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterView;
    use rangedb_types::{Epoch, NodeId, RangeDescriptor, RangeId, ReplicaId, Span};

    #[test]
    #[should_panic(expected = "only a learner that has caught up")]
    fn a_learner_without_data_is_never_promoted() {
        let learner =
            Replica { replica_id: ReplicaId(2), node_id: NodeId(2), role: ReplicaRole::Learner };
        let range = RangeView::new(RangeDescriptor {
            range_id: RangeId(1),
            span: Span::all(),
            epoch: Epoch { version: 1, conf_version: 1 },
            replicas: vec![learner],
        });
        let change = VoterChange { promote: vec![learner], ..VoterChange::default() };
        let _panics = change.next_step(&Cluster::of(&ClusterView::default(), 0), &range);
    }
}
