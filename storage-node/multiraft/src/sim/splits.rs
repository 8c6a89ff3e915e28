//! Splits at several keys in one entry.

use super::SimCluster;
use super::regressions::LEFT;
use rangedb_engine::Engine as _;
use rangedb_mvcc::state::{RangeRecord as _, RangeState};
use rangedb_raft_log::RaftLog as _;
use rangedb_replica::ProposeError;
use rangedb_replica::command::{BoundaryChange, SplitPart};
use rangedb_types::{ClusterLevels, FeatureLevel};

/// Inside the left range.
const KEY_NUMBERS: [u64; 5] = [2, 3, 5, 8, 11];

/// Proposes the split at the third feature level. Returns a follower that has committed it without applying it.
fn split_with_follower_behind() -> (SimCluster, usize, Vec<SplitPart>) {
    let mut cluster = SimCluster::healthy();
    let third = FeatureLevel::THIRD;
    for node in &cluster.nodes {
        node.levels.raise(ClusterLevels { target: third, active: third });
    }
    cluster.rounds(10);
    let (at, _) = cluster.leader(LEFT).expect("it has a leader");
    let behind = (at + 1) % cluster.nodes.len();
    let plan = cluster.placement.split_plan(&KEY_NUMBERS, 3);
    let parts = plan.parts.clone();
    cluster.propose_boundary(at, LEFT, cluster.epoch(LEFT), BoundaryChange::Split(plan));
    cluster.rounds_without_applying(behind, 10);
    (cluster, behind, parts)
}

#[test]
fn all_parts_of_a_split_take_one_write_of_the_data_and_one_of_the_logs() {
    for writes in 0..=2 {
        let (mut cluster, at, parts) = split_with_follower_behind();
        let node = &mut cluster.nodes[at];
        let store = &mut node.running.as_mut().expect("the node runs").store;
        store.run_raft_thread(0, 1_000).expect("the store works");
        node.power.fail_after(writes, false);
        // The power fails in one of the two threads, or later.
        if store.run_apply_thread(0, 64).is_ok() {
            let _ = store.run_raft_thread(0, 1_000);
        }
        cluster.crash(at, false);
        let node = &cluster.nodes[at];
        for part in &parts {
            let state = RangeState::load(&*node.engine.snapshot(), part.new_range_id);
            let log = node.log.load(part.new_replica_ids[at]).expect("the disk works");
            let stored = (state.expect("it is in memory").is_some(), log.is_some());
            assert_eq!(stored, (writes >= 1, writes >= 2), "after {writes} writes");
        }
        cluster.start(at).expect("it starts");
        for SplitPart { new_range_id, key, .. } in &parts {
            cluster.until("a part", |cluster| {
                let handle = cluster.handle(at, *new_range_id);
                cluster.leader(*new_range_id).is_some()
                    && handle.is_some_and(|it| it.descriptor().span.start == *key)
            });
        }
    }
}

#[test]
fn a_split_at_several_keys_is_refused_below_the_third_level() {
    let mut cluster = SimCluster::healthy();
    let (at, _) = cluster.leader(LEFT).expect("it has a leader");
    let (plan, epoch) = (cluster.placement.split_plan(&KEY_NUMBERS, 3), cluster.epoch(LEFT));
    let answer = cluster.propose_boundary(at, LEFT, epoch, BoundaryChange::Split(plan));
    cluster.rounds(4);
    assert_eq!(*answer.lock(), Some(Err(ProposeError::EpochMismatch)));
    assert_eq!(cluster.epoch(LEFT), epoch);
}
