//! What a start has to finish for a process that was killed.

use super::SimCluster;
use super::regressions::RIGHT;
use raft::eraftpb::HardState;
use rangedb_engine::{Durability, Engine as _, WriteBatch};
use rangedb_mvcc::state::{RangeRecord as _, RangeState, ReplicaTombstone};
use rangedb_raft_log::{LogChange, LogWrite, RaftLog as _};
use rangedb_replica::membership::ReplicaChangeKind;
use rangedb_types::{Replica as Member, ReplicaRole};
use std::sync::Arc;

/// Regression: the replica answered as if the write were durable, although it had never been synced.
#[test]
fn a_start_syncs_what_a_killed_process_has_written() {
    let mut cluster = SimCluster::healthy();
    let at = cluster.follower();
    let replica_id = cluster.handle(at, RIGHT).expect("the replica exists").replica_id();
    let log = Arc::clone(&cluster.nodes[at].log);
    let stored = || log.load(replica_id).expect("the disk works").expect("it has a log").hard_state;
    // A power failure keeps a random part of the unsynced writes.
    for _ in 0..10 {
        cluster.crash(at, true);
        let hard_state = HardState { term: stored().term + 1, ..stored() };
        let changes = vec![LogChange::SetHardState { replica_id, hard_state: hard_state.clone() }];
        log.write(LogWrite { changes }, false).expect("the disk works");
        cluster.start(at).expect("it starts");
        cluster.crash(at, false);
        assert_eq!(stored(), hard_state);
    }
}

/// Regression: the replica stayed, and kept other ranges from its keys, until its range changed its replicas again.
#[test]
fn a_removal_that_a_crash_interrupts_is_finished_at_the_start() {
    let mut cluster = SimCluster::healthy();
    let at = cluster.follower();
    let mut range = (*cluster.handle(at, RIGHT).expect("the replica exists").descriptor()).clone();
    let member = *range.replica_on(cluster.nodes[at].id).expect("it is a member");
    cluster.change_members(&vec![(ReplicaChangeKind::Demote, member)], false);
    cluster.change_members(&Vec::new(), true);
    cluster.crash(at, true);
    let learner = Member { role: ReplicaRole::Learner, ..member };
    cluster.change_members(&vec![(ReplicaChangeKind::Remove, learner)], false);
    // The state that the replica writes before it deletes its data.
    let (mut batch, engine) = (WriteBatch::new(), &cluster.nodes[at].engine);
    range.replicas.retain(|it| *it != member);
    range.epoch = cluster.epoch(RIGHT);
    RangeState { replica_id: member.replica_id, descriptor: range }.put(&mut batch, RIGHT);
    engine.write(&batch, Durability::Synced).expect("the power is on");
    cluster.nodes[at].start().expect("it starts");
    cluster.nodes[at].run_until_idle().expect("the store works");
    assert!(cluster.handle(at, RIGHT).is_none());
    let removed = ReplicaTombstone::load(&*cluster.nodes[at].engine.snapshot(), RIGHT);
    assert_eq!(removed.expect("it is in memory").map(|it| it.replica_id), Some(member.replica_id));
}
