//! Proves that the invariants detect bugs: a bug is injected, and a run must report a violation.

use super::SimCluster;
use super::regressions::{LEFT, RIGHT};
use super::settings::{InjectedBugs, Plan};
use crate::store::sim_store::load_states;
use rangedb_engine::{BatchOp, Engine as _, Family, WriteBatch};
use rangedb_mvcc::state::{RangeRecord as _, ReplicaTombstone};
use rangedb_replica::INITIAL_POSITION;
use rangedb_replica::command::{BoundaryChange, MergePlan};
use rangedb_types::RangeId;
use std::panic::catch_unwind;

/// Maximum number of seeds until a bug must be detected.
const SEEDS_MAX: u64 = 100;

/// The node whose clock is slow.
const SLOW: usize = 0;
/// Rounds that are more than enough for the other nodes to elect a leader.
const ROUNDS: u32 = 200;

/// Runs one seed after the other until one of the invariants is violated.
fn assert_violated(bugs: InjectedBugs, invariants: &[&str]) {
    let run = |seed| {
        let plan = Plan { steps: 40_000, bugs, ..Plan::of_seed(seed) };
        // The store's own assertions may detect the bug first; that does not count here.
        catch_unwind(|| SimCluster::new(seed, plan).run().err()).ok().flatten()
    };
    let mut others = Vec::new();
    for violation in (1..=SEEDS_MAX).filter_map(run) {
        if invariants.contains(&violation.invariant) {
            return;
        }
        others.push(violation);
    }
    panic!("{invariants:?} were not violated: {others:?}");
}

fn without_replica_tombstones(batch: &WriteBatch) -> WriteBatch {
    let kind = ReplicaTombstone::key(RangeId(0))[0];
    let mut rest = WriteBatch::new();
    for op in batch.iter() {
        match op {
            BatchOp::Put { family: Family::Meta, key, .. } if key[0] == kind => {}
            BatchOp::Put { family, key, value } => rest.put(family, key, value),
            BatchOp::Delete { family, key } => rest.delete(family, key),
            BatchOp::DeleteSpan { family, start, end } => rest.delete_span(family, start, end),
        }
    }
    rest
}

#[test]
fn a_tombstone_that_is_not_written_is_detected() {
    let bugs = InjectedBugs { engine: Some(without_replica_tombstones), ..InjectedBugs::default() };
    assert_violated(bugs, &["no replica returns"]);
}

#[test]
fn writes_for_other_bounds_are_detected() {
    let bugs = InjectedBugs { no_epoch_check: true, ..InjectedBugs::default() };
    assert_violated(bugs, &["acknowledged writes stay", "the same state at the same index"]);
}

#[test]
fn a_merge_that_does_not_wait_for_the_freeze_is_detected() {
    let bugs = InjectedBugs { no_freeze_wait: true, ..InjectedBugs::default() };
    assert_violated(bugs, &["the cluster heals", "acknowledged writes stay"]);
}

/// A disconnected leader has a slow clock: its lease outlives the promises of the others.
#[test]
fn a_clock_that_is_too_slow_for_leases_is_detected() {
    let mut cluster = SimCluster::healthy();
    let to = cluster.handle(SLOW, LEFT).expect("the replica exists").replica_id();
    let (at, _) = cluster.leader(LEFT).expect("it has a leader");
    cluster.transfer_to(at, LEFT, to);
    cluster.until("a lease of the slow node", |cluster| {
        cluster.handle(SLOW, LEFT).is_some_and(|handle| {
            handle.leadership().is_some_and(|leadership| handle.lease_holds(leadership.term))
        })
    });
    cluster.plan.bugs.slow_clock = true;
    cluster.cut_off(SLOW);
    let violation = (0..ROUNDS).find_map(|_| cluster.healthy_round().err());
    assert_eq!(violation.map(|violation| violation.invariant), Some("one lease per key"));
}

/// Proposes a change in the left range, which must halt at it without storing anything of it.
fn assert_halts(mut cluster: SimCluster, change: BoundaryChange, rule: &str) {
    let stored = |cluster: &SimCluster| -> Vec<_> {
        let states =
            cluster.nodes.iter().flat_map(|it| load_states(&*it.engine.snapshot()).unwrap());
        states.map(|state| state.descriptor).collect()
    };
    cluster.rounds(20);
    let before = stored(&cluster);
    let (at, _) = cluster.leader(LEFT).expect("it has a leader");
    let answer = cluster.propose_boundary(at, LEFT, cluster.epoch(LEFT), change);
    let violation = (0..ROUNDS).find_map(|_| cluster.healthy_round().err()).expect("a halt");
    assert_eq!(violation.invariant, "no assertion halts a replica");
    assert!(violation.text.contains(rule), "{violation:?}");
    assert_ne!(*answer.lock(), Some(Ok(())));
    assert_eq!(stored(&cluster), before);
}

#[test]
fn a_merge_of_a_range_that_is_not_frozen_halts_the_replica() {
    let cluster = SimCluster::healthy();
    let right = cluster.leader(RIGHT).expect("it has a leader").1.descriptor();
    let plan = MergePlan { right: (*right).clone(), freeze: INITIAL_POSITION };
    assert_halts(cluster, BoundaryChange::Merge(plan), "only a frozen range");
}

#[test]
fn a_split_that_would_overwrite_another_range_halts_the_replica() {
    let mut cluster = SimCluster::healthy();
    let mut plan = cluster.split_plan(6);
    plan.parts[0].new_range_id = RIGHT;
    assert_halts(cluster, BoundaryChange::Split(plan), "exists before the split");
}
