//! A leader holds back the snapshot of a large range until the range is cut. The data is small: only its counted size
//! is large.

use super::SimCluster;
use super::clients::key;
use super::regressions::{LEFT, RIGHT};
use crate::merge::check_followers;
use crate::store::{PIECE_BYTES, ReplicaHandle};
use rangedb_engine::{Durability, Engine as _, WriteBatch};
use rangedb_mvcc::state::{DamageMark, RangeRecord as _};
use rangedb_replica::command::BoundaryChange;
use rangedb_replica::membership::ReplicaChangeKind;
use rangedb_types::{FeatureGate, RangeId, Replica as Member, ReplicaRole};
use std::sync::Arc;

const LARGE_BYTES: u64 = 16 * PIECE_BYTES;
/// Two thirds of the hold, in rounds of 50 ms.
const HELD_ROUNDS: u32 = 200;
/// Too few for the hold to end.
const PROMPT_ROUNDS: u32 = 40;

impl SimCluster {
    /// The left range is large. Returns the node and the replica that lead it.
    fn with_large_range() -> (Self, usize, Arc<ReplicaHandle>) {
        let mut cluster = Self::healthy_with(4);
        cluster.rounds(10);
        let (at, leader) = cluster.leader(LEFT).expect("it has a leader");
        leader.set_size(LARGE_BYTES);
        (cluster, at, leader)
    }

    fn add_learner_on_last_node(&mut self, at: usize) {
        let (replica_id, node_id) = (self.placement.new_replica_id(LEFT), self.nodes[3].id);
        let learner = Member { replica_id, node_id, role: ReplicaRole::Learner };
        let epoch = self.epoch(LEFT);
        self.change(at, LEFT, epoch, vec![(ReplicaChangeKind::AddLearner, learner)], false);
    }

    /// Cuts the left range into three pieces, and returns them.
    fn cut_into_pieces(&mut self) -> Vec<RangeId> {
        let copies = self.leader(LEFT).expect("it has a leader").1.descriptor().replicas.len();
        let plan = self.placement.split_plan(&[4, 8], copies);
        let pieces = plan.parts.iter().map(|part| part.new_range_id).chain([LEFT]).collect();
        self.change_bounds(LEFT, BoundaryChange::Split(plan));
        pieces
    }

    fn assert_held(&mut self, leader: &ReplicaHandle) {
        self.rounds(PROMPT_ROUNDS);
        for _ in PROMPT_ROUNDS..HELD_ROUNDS {
            assert!(leader.status().needs_snapshot && self.checker.snapshots == 0);
            self.rounds(1);
        }
    }
}

#[test]
fn a_learner_receives_only_the_pieces_of_a_large_range() {
    let (mut cluster, at, leader) = SimCluster::with_large_range();
    assert!(!leader.status().needs_snapshot);
    cluster.add_learner_on_last_node(at);
    cluster.assert_held(&leader);
    let pieces = cluster.cut_into_pieces();
    cluster.rounds(2 * PROMPT_ROUNDS);
    assert!(pieces.iter().all(|piece| cluster.handle(3, *piece).is_some()));
    assert_eq!(cluster.checker.snapshots, 3);
    assert!(cluster.leaders().iter().all(|(_, it)| !it.status().needs_snapshot));
}

#[test]
fn a_large_range_that_nobody_cuts_is_sent_whole() {
    let (mut cluster, at, leader) = SimCluster::with_large_range();
    cluster.add_learner_on_last_node(at);
    cluster.assert_held(&leader);
    cluster.until_without_snapshots(|cluster| !cluster.transfers.is_empty());
    let range = cluster.transfers[0].job.range.as_ref().expect("a leader sends it");
    assert_eq!(range.bytes_max(), u64::MAX);
    cluster.until("the learner", |cluster| cluster.handle(3, LEFT).is_some());
    cluster.until("the end of the report", |_| !leader.status().needs_snapshot);
}

#[test]
fn a_range_that_cannot_be_cut_is_sent_at_once() {
    let (mut cluster, at, leader) = SimCluster::with_large_range();
    cluster.add_learner_on_last_node(at);
    cluster.rounds(PROMPT_ROUNDS);
    leader.snapshot_hold().release();
    cluster.rounds(PROMPT_ROUNDS);
    assert!(cluster.handle(3, LEFT).is_some());
}

#[test]
fn nothing_is_held_back_below_level_six() {
    let (mut cluster, ..) = SimCluster::with_large_range();
    for at in 0..4 {
        cluster.crash(at, true);
        cluster.nodes[at].levels = FeatureGate::default();
        cluster.start(at).expect("it starts");
    }
    cluster.until("a leader", |it| it.leader(LEFT).is_some_and(|it| it.1.leadership().is_some()));
    let (at, leader) = cluster.leader(LEFT).expect("it has a leader");
    leader.set_size(LARGE_BYTES);
    cluster.add_learner_on_last_node(at);
    cluster.rounds(PROMPT_ROUNDS);
    assert!(cluster.handle(3, LEFT).is_some());
}

#[test]
fn an_outdated_follower_is_reported_only_while_it_is_reachable() {
    let (mut cluster, at, leader) = SimCluster::with_large_range();
    let behind = (at + 1) % 3;
    cluster.crash(behind, true);
    cluster.rounds(PROMPT_ROUNDS);
    cluster.evaluate(key(3)).expect("the range has a leader");
    cluster.propose_evaluated();
    cluster.rounds(4);
    cluster.truncate_log(LEFT);
    // Its absence uses up none of the hold.
    cluster.rounds(2 * HELD_ROUNDS);
    assert!(!leader.status().needs_snapshot);
    cluster.start(behind).expect("it starts");
    cluster.assert_held(&leader);
    let pieces = cluster.cut_into_pieces();
    cluster
        .until("the pieces", |it| pieces.iter().all(|piece| it.handle(behind, *piece).is_some()));
}

#[test]
fn the_request_of_a_marked_follower_is_reported_and_held_back() {
    let (mut cluster, at, leader) = SimCluster::with_large_range();
    let (marked, mut batch) = ((at + 1) % 3, WriteBatch::new());
    let replica_id = cluster.handle(marked, LEFT).expect("the replica exists").replica_id();
    cluster.crash(marked, true);
    DamageMark { replica_id }.put(&mut batch, LEFT);
    cluster.nodes[marked].engine.write(&batch, Durability::Synced).expect("the power is on");
    cluster.start(marked).expect("it starts");
    cluster.assert_held(&leader);
    let pieces = cluster.cut_into_pieces();
    cluster
        .until("the pieces", |it| pieces.iter().all(|piece| it.handle(marked, *piece).is_some()));
}

#[test]
fn a_piece_that_turns_out_large_is_held_back_and_its_cut_outdates_the_snapshot() {
    let (mut cluster, at, leader) = SimCluster::with_large_range();
    leader.set_size(PIECE_BYTES);
    cluster.add_learner_on_last_node(at);
    cluster.until_without_snapshots(|cluster| !cluster.transfers.is_empty());
    let transfer = cluster.transfers.remove(0);
    let range = transfer.job.range.as_ref().expect("a leader sends it");
    assert_eq!(range.bytes_max(), 2 * PIECE_BYTES);
    range.report_excess(LARGE_BYTES);
    (transfer.done)(false);
    cluster.assert_held(&leader);
    assert!(leader.size_bytes() == Some(LARGE_BYTES) && !range.is_outdated());
    cluster.cut_into_pieces();
    assert!(range.is_outdated());
}

#[test]
fn no_range_is_frozen_while_a_replica_is_away_or_behind() {
    let (mut cluster, at, left) = SimCluster::with_large_range();
    let (_, right) = cluster.leader(RIGHT).expect("it has a leader");
    let check = |is_reachable| check_followers(&left.status(), &right.status(), |_| is_reachable);
    assert!(check(true).is_ok() && check(false).is_err());
    let mut behind = right.status();
    behind.caught_up.pop();
    assert!(check_followers(&left.status(), &behind, |_| true).is_err());
    cluster.add_learner_on_last_node(at);
    cluster.rounds(PROMPT_ROUNDS);
    assert_eq!(check(true), Err("a replica needs a snapshot"));
}
