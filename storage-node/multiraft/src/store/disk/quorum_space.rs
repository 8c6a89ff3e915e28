//! Whether a range can accept new data, given the disk states of its voters: see `docs/internals/disk-states.md`.

use rangedb_types::{DiskState, NodeId, RangeDescriptor, ReplicaRole};

/// Whether the voters of a range have disk space for new data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumSpace {
    /// The range accepts new data: at most half of its voters have full disks.
    Available,
    /// Enough voters have space, but this node's disk is critically full: another replica must lead.
    LeaderFull,
    /// The disks of a majority are full.
    QuorumFull,
}

impl QuorumSpace {
    /// Decides from the disk states of its voters whether `range` can accept new data. `own` is the leader's node.
    pub fn of(range: &RangeDescriptor, own: NodeId, disk: impl Fn(NodeId) -> DiskState) -> Self {
        // In a joint configuration both voter sets must accept every write.
        if majorities(range, |node_id| disk(node_id) >= DiskState::Full).contains(&true) {
            Self::QuorumFull
        } else if disk(own) == DiskState::Critical {
            Self::LeaderFull
        } else {
            Self::Available
        }
    }
}

/// True if a range can commit entries without the voter on `own`: the other voters for which `can_write` is true form a
/// quorum.
pub fn is_quorum_without(
    range: &RangeDescriptor,
    own: NodeId,
    can_write: impl Fn(NodeId) -> bool,
) -> bool {
    majorities(range, |node_id| node_id != own && can_write(node_id)) == [true; 2]
}

/// For each of the two voter sets of a joint configuration, whether `holds` is true for a majority.
fn majorities(range: &RangeDescriptor, holds: impl Fn(NodeId) -> bool) -> [bool; 2] {
    [ReplicaRole::IncomingVoter, ReplicaRole::DemotingVoter].map(|changing| {
        let voters =
            range.replicas.iter().filter(|it| it.role == ReplicaRole::Voter || it.role == changing);
        voters.clone().filter(|it| holds(it.node_id)).count() > voters.count() / 2
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::{Epoch, RangeId, Replica, ReplicaId, Span};

    fn range(roles: &[ReplicaRole]) -> RangeDescriptor {
        let replicas = (1..).zip(roles).map(|(id, role)| Replica {
            replica_id: ReplicaId(id),
            node_id: NodeId(id),
            role: *role,
        });
        RangeDescriptor {
            range_id: RangeId(1),
            span: Span::all(),
            epoch: Epoch::default(),
            replicas: replicas.collect(),
        }
    }

    fn space(roles: &[ReplicaRole], disks: &[DiskState]) -> QuorumSpace {
        let disk = |node: NodeId| disks[usize::try_from(node.get()).unwrap() - 1];
        QuorumSpace::of(&range(roles), NodeId(1), disk)
    }

    #[test]
    fn new_data_needs_a_majority_with_space() {
        use DiskState::{Critical, Full, Normal, Tight};
        let three = [ReplicaRole::Voter; 3];
        assert_eq!(space(&three, &[Tight, Tight, Tight]), QuorumSpace::Available);
        assert_eq!(space(&three, &[Full, Normal, Normal]), QuorumSpace::Available);
        assert_eq!(space(&three, &[Normal, Critical, Normal]), QuorumSpace::Available);
        assert_eq!(space(&three, &[Critical, Normal, Normal]), QuorumSpace::LeaderFull);
        assert_eq!(space(&three, &[Normal, Full, Critical]), QuorumSpace::QuorumFull);
        assert_eq!(space(&three[..1], &[Full]), QuorumSpace::QuorumFull);
        let learner = [ReplicaRole::Voter, ReplicaRole::Learner];
        assert_eq!(space(&learner, &[Normal, Full]), QuorumSpace::Available);
    }

    /// Regression: entries were dropped while another voter was down, so that the range could not commit any more.
    #[test]
    fn a_voter_may_drop_entries_only_if_the_others_are_a_quorum() {
        let suffice = |voters: usize, able: &[u64]| {
            let range = range(&vec![ReplicaRole::Voter; voters]);
            is_quorum_without(&range, NodeId(1), |node| able.contains(&node.get()))
        };
        assert!(suffice(3, &[1, 2, 3]) && suffice(4, &[2, 3, 4]) && suffice(5, &[2, 3, 4]));
        assert!(!suffice(3, &[1, 2]) && !suffice(4, &[1, 2, 3]) && !suffice(2, &[1, 2]));
        assert!(!suffice(1, &[1]));
    }

    #[test]
    fn in_a_joint_configuration_both_voter_sets_need_space() {
        use DiskState::{Full, Normal};
        use ReplicaRole::{DemotingVoter, IncomingVoter, Voter};
        let joint = [Voter, DemotingVoter, DemotingVoter, IncomingVoter, IncomingVoter];
        assert_eq!(space(&joint, &[Normal, Full, Normal, Normal, Full]), QuorumSpace::Available);
        assert_eq!(space(&joint, &[Normal, Full, Full, Normal, Normal]), QuorumSpace::QuorumFull);
        assert_eq!(space(&joint, &[Normal, Normal, Normal, Full, Full]), QuorumSpace::QuorumFull);
    }
}
