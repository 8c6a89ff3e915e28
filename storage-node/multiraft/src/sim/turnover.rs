//! A replica that outlives many other members of its range.

use super::SimCluster;
use super::regressions::RIGHT;
use rangedb_replica::membership::ReplicaChangeKind;
use rangedb_types::{Replica, ReplicaRole};

/// The node that begins without replicas.
const SPARE: usize = 3;

impl SimCluster {
    fn knows_member(&self, at: usize, member: Replica) -> bool {
        self.handle(at, RIGHT)
            .is_some_and(|it| it.descriptor().replica(member.replica_id).is_some())
    }

    fn add_spare_learner(&mut self) -> Replica {
        let (replica_id, node_id) = (self.placement.new_replica_id(RIGHT), self.nodes[SPARE].id);
        let learner = Replica { replica_id, node_id, role: ReplicaRole::Learner };
        self.change_members(&vec![(ReplicaChangeKind::AddLearner, learner)], false);
        self.until("its snapshot", |cluster| cluster.knows_member(SPARE, learner));
        self.rounds(10);
        learner
    }
}

/// Regression: a replica recorded the nodes of only its first 64 peers, and could not answer a leader that had joined
/// during its absence.
#[test]
fn a_replica_answers_an_unknown_leader_after_many_changes_of_members() {
    let mut cluster = SimCluster::healthy_with(4);
    let (old, _) = cluster.leader(RIGHT).expect("it has a leader");
    for _ in 0..70 {
        let learner = cluster.add_spare_learner();
        cluster.change_members(&vec![(ReplicaChangeKind::Remove, learner)], false);
        cluster.until("its removal", |cluster| cluster.handle(SPARE, RIGHT).is_none());
    }
    cluster.cut_off(old);
    cluster.rounds(100);
    cluster.until("the next leader", |cluster| cluster.leader(RIGHT).is_some_and(|it| it.0 != old));
    let new = cluster.add_spare_learner();
    cluster.change_members(&vec![(ReplicaChangeKind::Promote, new)], false);
    let (at, leader) = cluster.leader(RIGHT).expect("it has a leader");
    if leader.descriptor().is_joint() {
        cluster.change_members(&Vec::new(), true);
    }
    cluster.rounds(20);
    cluster.transfer_to(at, RIGHT, new.replica_id);
    cluster.until("the transfer", |cluster| cluster.leader(RIGHT).is_some_and(|it| it.0 == SPARE));
    assert!(!cluster.knows_member(old, new));
    cluster.cut.clear();
    cluster.until("the old replica to catch up", |cluster| cluster.knows_member(old, new));
}
