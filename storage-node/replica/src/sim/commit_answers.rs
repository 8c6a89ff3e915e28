//! Writes are answered at their commit only if they are certain to be applied.

use super::{Cluster, Input};
use crate::command::{BoundaryChange, MergeId};
use crate::error::ProposeError;
use rangedb_types::RangeId;

/// A cluster and its leader, whose engine stalls.
fn stalled_leader() -> (Cluster, u64) {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    cluster.nodes.get_mut(&leader).unwrap().stalled = Some(Vec::new());
    (cluster, leader)
}

#[test]
fn a_leader_whose_engine_stalls_answers_only_one_entry() {
    let (mut cluster, leader) = stalled_leader();
    cluster.propose(leader, 1);
    cluster.process(leader);
    assert!(cluster.answered_at_commit.lock().is_empty(), "no follower has it");
    cluster.propose(leader, 2);
    cluster.deliver_all();
    assert_eq!(*cluster.answered_at_commit.lock(), [1]);
    assert!(cluster.results.lock().is_empty());
    cluster.resume(leader);
    assert_eq!(*cluster.results.lock(), [(1, Ok(())), (2, Ok(()))]);
}

#[test]
fn a_large_write_is_answered_when_it_is_applied() {
    let (mut cluster, leader) = stalled_leader();
    cluster.propose_large(leader, 1, 17 << 10);
    cluster.resume(leader);
    assert!(cluster.answered_at_commit.lock().is_empty());
    assert_eq!(*cluster.results.lock(), [(1, Ok(()))]);
}

#[test]
fn a_write_behind_a_change_of_bounds_is_not_answered_at_its_commit() {
    let freeze = BoundaryChange::Freeze(MergeId { left_range_id: RangeId(2), left_version: 1 });
    let changes = [
        (freeze, ProposeError::Frozen),
        (BoundaryChange::RaiseVersion(1), ProposeError::EpochMismatch),
    ];
    for (change, error) in changes {
        for is_applied_first in [false, true] {
            let (mut cluster, leader) = stalled_leader();
            let (epoch, change) = (cluster.replica(leader).descriptor().epoch, change.clone());
            cluster.step(leader, Input::ChangeBoundary { epoch, change, reply: Box::new(drop) });
            cluster.deliver_all();
            assert!(cluster.replica(leader).awaits_applied());
            cluster.propose(leader, 1);
            cluster.process(leader);
            if !is_applied_first {
                cluster.deliver_all();
            }
            cluster.resume(leader);
            assert!(cluster.answered_at_commit.lock().is_empty());
            assert_eq!(*cluster.results.lock(), [(1, Err(error.clone()))]);
        }
    }
}

#[test]
fn a_leader_awaits_the_application_of_a_write_only_for_a_read() {
    let (mut cluster, leader) = stalled_leader();
    cluster.propose(leader, 1);
    cluster.deliver_all();
    assert!(!cluster.replica(leader).awaits_applied());
    cluster.step(leader, Input::Read(Box::new(drop)));
    cluster.deliver_all();
    assert!(cluster.replica(leader).awaits_applied());
    cluster.resume(leader);
    assert!(!cluster.replica(leader).awaits_applied());
}
