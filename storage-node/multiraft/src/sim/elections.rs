//! Elections in which the order of the campaigns matters.

use super::SimCluster;
use super::clients::{KEYS, key};
use super::leases::is_leased;
use super::regressions::RIGHT;
use rangedb_replica::membership::ReplicaChangeKind;
use rangedb_types::{Replica as Member, ReplicaRole};

/// Three voters that campaigned in the same tick would split the four votes in every term.
#[test]
fn voters_outrun_a_stale_candidate_one_after_the_other() {
    let mut cluster = SimCluster::healthy_with(4);
    let learner = Member {
        replica_id: cluster.placement.new_replica_id(RIGHT),
        node_id: cluster.nodes[3].id,
        role: ReplicaRole::Learner,
    };
    cluster.change_members(&vec![(ReplicaChangeKind::AddLearner, learner)], false);
    cluster.rounds(40);
    cluster.change_members(&vec![(ReplicaChangeKind::Promote, learner)], false);
    cluster.change_members(&Vec::new(), true);
    cluster.rounds(20);
    let applied = |it: &SimCluster, at| it.handle(at, RIGHT).expect("it exists").applied_index();
    let stale = applied(&cluster, 0);

    // The first node has the shortest election timeout.
    cluster.crash(0, true);
    cluster.until("a lease", |it| it.leader(RIGHT).is_some_and(|(_, handle)| is_leased(&handle)));
    cluster.evaluate(key(KEYS - 1)).expect("no invariant is violated");
    cluster.propose_evaluated();
    cluster.until("the write", |it| (1..4).all(|at| applied(it, at) > stale));
    (1..4).for_each(|at| cluster.crash(at, true));
    (0..4).for_each(|at| cluster.start(at).expect("it starts"));
    cluster.until("a leader", |cluster| cluster.leader(RIGHT).is_some());
}
