//! A follower that has missed a split gets its range in pieces, and keeps the other keys until theirs arrive.

use super::SimCluster;
use super::clients::{KEYS, key};
use super::regressions::RIGHT;
use crate::store::proves_unneeded;
use rangedb_engine::Engine as _;
use rangedb_mvcc::Remainder;
use rangedb_replica::command::BoundaryChange;
use rangedb_replica::membership::ReplicaChangeKind;
use rangedb_types::{
    ClusterLevels, Epoch, FeatureGate, FeatureLevel, RangeDescriptor, RangeId, Replica,
    ReplicaRole, Span,
};
use std::ops::Range;

/// The pieces of the right range, which itself keeps the keys from 12 to 16. They begin at the keys 16 and 20.
const MIDDLE: RangeId = RangeId(3);
const LAST: RangeId = RangeId(4);
/// More writes than an installation has.
const WRITES_MAX: u64 = 10;
const ROUNDS_MAX: u32 = 400;

/// The keys with these numbers. The last span has no end.
fn span(numbers: Range<u64>) -> Span {
    let end = if numbers.end == KEYS { Vec::new() } else { key(numbers.end) };
    Span { start: key(numbers.start), end }
}

impl SimCluster {
    pub(super) fn remainders(&self, at: usize) -> Vec<Remainder> {
        Remainder::load_all(&*self.nodes[at].engine.snapshot()).expect("it is in memory")
    }

    /// Answers the nodes' lookups for their remainders with the ranges that any node has.
    pub(super) fn check_remainders(&self) {
        let ranges: Vec<_> = self.handles().iter().map(|(_, it)| it.descriptor()).collect();
        for (at, node) in self.nodes.iter().enumerate() {
            let Some(running) = &node.running else { continue };
            for Remainder { range: own, .. } in self.remainders(at) {
                for range in ranges.iter().filter(|range| range.span.overlaps(&own.span)) {
                    if proves_unneeded(&own, node.id, range) {
                        running.store.discard_remainders((**range).clone());
                    }
                }
            }
        }
    }

    fn remainder_spans(&self, at: usize) -> Vec<Span> {
        self.remainders(at).into_iter().map(|it| it.range.span).collect()
    }

    fn values(&self, at: usize, numbers: Range<u64>) -> Vec<Option<u64>> {
        numbers.map(|number| self.value_at(at, &key(number))).collect()
    }

    fn write_all_keys(&mut self) {
        for number in 0..KEYS {
            self.evaluate(key(number)).expect("no invariant is violated");
        }
        self.propose_evaluated();
        self.rounds(40);
    }

    /// Returns a node that has missed the split of the right range and later writes, and is still disconnected.
    fn with_outdated_node() -> (Self, usize) {
        let mut cluster = Self::healthy();
        cluster.write_all_keys();
        let behind = cluster.follower();
        cluster.cut_off(behind);
        let plan = cluster.placement.split_plan(&[16, 20], 3);
        cluster.change_bounds(RIGHT, BoundaryChange::Split(plan));
        cluster.until("leaders", |it| it.leader(MIDDLE).is_some() && it.leader(LAST).is_some());
        cluster.write_all_keys();
        cluster.truncate_log(RIGHT);
        (cluster, behind)
    }

    /// A round in which only snapshots of one range arrive. A node that has lost power starts again.
    fn round_with_snapshots_of(&mut self, range_id: RangeId) {
        self.advance_time(50).expect("no invariant is violated");
        for packet in std::mem::take(&mut self.packets) {
            self.deliver(packet);
        }
        for transfer in std::mem::take(&mut self.transfers) {
            let arrives = transfer.job.descriptor.range_id == range_id;
            self.deliver_transfer(transfer, arrives, true);
        }
        for at in 0..self.nodes.len() {
            if self.nodes[at].running.is_none() {
                self.start(at).expect("it starts");
            }
            self.run_node(at, true).expect("no invariant is violated");
        }
    }

    /// Connects a node, and runs until it has a range with its present bounds. If `writes` are given, the power fails
    /// after so many writes, counted from the snapshot's arrival.
    fn receive_piece(&mut self, at: usize, range_id: RangeId, mut writes: Option<u64>) {
        self.cut.clear();
        let wanted = self.leader(range_id).expect("it has a leader").1.descriptor();
        for _ in 0..ROUNDS_MAX {
            if self.handle(at, range_id).is_some_and(|it| it.descriptor().span == wanted.span) {
                self.nodes[at].power.switch(true);
                return;
            }
            if self.transfers.iter().any(|it| it.job.descriptor.range_id == range_id)
                && let Some(writes) = writes.take()
            {
                self.nodes[at].power.fail_after(writes / 2, writes % 2 == 1);
            }
            self.round_with_snapshots_of(range_id);
        }
        panic!("range {range_id} does not arrive");
    }

    /// Removes a node's replica from a range.
    fn remove_member(&mut self, at: usize, range_id: RangeId) {
        for _ in 0..ROUNDS_MAX {
            if let Some((leader, handle)) = self.leader(range_id) {
                let range = handle.descriptor();
                let Some(&member) = range.replica_on(self.nodes[at].id) else { return };
                let changes = match member.role {
                    ReplicaRole::Voter => vec![(ReplicaChangeKind::Demote, member)],
                    ReplicaRole::Learner => vec![(ReplicaChangeKind::Remove, member)],
                    _ => Vec::new(),
                };
                self.change(leader, range_id, range.epoch, changes, range.is_joint());
            }
            self.rounds(2);
        }
        panic!("the member is not removed");
    }

    /// What a node answers to the offer of a range's snapshot.
    fn offer(&mut self, at: usize, range_id: RangeId) -> Result<(), String> {
        let range = self.leader(range_id).expect("it has a leader").1.descriptor();
        let node = &mut self.nodes[at];
        let to = range.replica_on(node.id).expect("it is a member").replica_id;
        let (reply, answer) = std::sync::mpsc::channel();
        let done = Box::new(move |result| reply.send(result).expect("the test waits"));
        node.running.as_ref().expect("it runs").store.offer_snapshot((*range).clone(), to, done);
        self.run_node(at, true).expect("no invariant is violated");
        answer.try_recv().expect("the node has answered")
    }
}

#[test]
fn each_piece_replaces_only_its_own_keys_in_any_order_and_with_a_power_cut_at_any_write() {
    for writes in 0..2 * WRITES_MAX {
        let (mut cluster, behind) = SimCluster::with_outdated_node();
        let current = (behind + 1) % 3;
        let (mut expected, new) =
            (cluster.values(behind, 0..KEYS), cluster.values(current, 0..KEYS));
        assert_ne!(expected[16..], new[16..]);
        let pieces = if writes % 4 < 2 {
            [(RIGHT, 12..16, Some(16..24)), (MIDDLE, 16..20, Some(20..24)), (LAST, 20..24, None)]
        } else {
            [(RIGHT, 12..16, Some(16..24)), (LAST, 20..24, Some(16..20)), (MIDDLE, 16..20, None)]
        };
        for (range_id, replaced, rest) in pieces {
            cluster.receive_piece(behind, range_id, Some(writes));
            expected[replaced.clone()].copy_from_slice(&new[replaced]);
            assert_eq!(cluster.values(behind, 12..KEYS), expected[12..], "{writes} writes");
            assert_eq!(cluster.remainder_spans(behind), Vec::from_iter(rest.map(span)));
        }
    }
}

#[test]
fn a_piece_that_was_split_again_divides_the_remainder() {
    let (mut cluster, behind) = SimCluster::with_outdated_node();
    let old = cluster.values(behind, 16..18);
    let plan = cluster.split_plan(18);
    let inner = plan.parts[0].new_range_id;
    cluster.change_bounds(MIDDLE, BoundaryChange::Split(plan));
    cluster.until("a leader", |it| it.leader(inner).is_some());
    cluster.receive_piece(behind, RIGHT, None);
    cluster.receive_piece(behind, inner, None);
    assert_eq!(cluster.remainder_spans(behind), [span(16..18), span(20..KEYS)]);
    assert_eq!(cluster.values(behind, 16..18), old);
    cluster.until("all pieces", |it| it.remainders(behind).is_empty());
}

#[test]
fn a_later_piece_is_refused_before_its_transfer_until_the_first_has_arrived() {
    let (mut cluster, behind) = SimCluster::with_outdated_node();
    assert!(cluster.offer(behind, LAST).is_err_and(|why| why.contains("overlap")));
    assert_eq!(cluster.offer(behind, RIGHT), Ok(()));
    cluster.receive_piece(behind, RIGHT, None);
    assert_eq!(cluster.offer(behind, LAST), Ok(()));
}

#[test]
fn a_replica_that_is_removed_from_its_first_piece_keeps_the_keys_of_its_other_pieces() {
    let (mut cluster, behind) = SimCluster::with_outdated_node();
    let old = cluster.values(behind, 16..20);
    cluster.remove_member(behind, RIGHT);
    cluster.remove_member(behind, LAST);
    cluster.cut.clear();
    cluster.until_without_snapshots(|it| it.handle(behind, RIGHT).is_none());
    assert_eq!(cluster.remainder_spans(behind), [span(16..KEYS)]);

    cluster.check_remainders();
    cluster.run_node(behind, true).expect("no invariant is violated");
    assert_eq!(cluster.remainder_spans(behind), [span(16..20)]);
    let expected = [vec![None; 4], old, vec![None; 4]].concat();
    assert_eq!(cluster.values(behind, 12..KEYS), expected);
}

#[test]
fn below_level_six_the_first_piece_clears_the_whole_old_span() {
    let (mut cluster, behind) = SimCluster::with_outdated_node();
    cluster.crash(behind, true);
    let node = &mut cluster.nodes[behind];
    let levels = ClusterLevels { target: FeatureLevel::SIXTH, active: FeatureLevel::FIFTH };
    node.levels = FeatureGate::new(node.levels.supported(), levels);
    cluster.start(behind).expect("it starts");
    cluster.receive_piece(behind, RIGHT, None);
    assert!(cluster.remainders(behind).is_empty());
    assert_eq!(cluster.values(behind, 16..KEYS), [None; 8]);
}

#[test]
fn a_recovery_takes_the_older_keys_from_the_remainder_with_a_power_cut_at_any_write() {
    for writes in 0..6 {
        let (mut cluster, behind) = SimCluster::with_outdated_node();
        let old = cluster.values(behind, 16..KEYS);
        assert!(old.iter().any(Option::is_some));
        cluster.receive_piece(behind, RIGHT, None);
        let node = &mut cluster.nodes[behind];
        let range_id = cluster.placement.new_range_id();
        let replica_id = cluster.placement.new_replica_id(range_id);
        let range = RangeDescriptor {
            range_id,
            span: span(18..KEYS),
            epoch: Epoch { version: 1 << 20, conf_version: 1 },
            replicas: vec![Replica { replica_id, node_id: node.id, role: ReplicaRole::Voter }],
        };
        // The invariants are not checked from here on: the other nodes count as lost.
        node.power.fail_after(writes / 2, writes % 2 == 1);
        for _ in 0..2 {
            node.running.as_ref().expect("it runs").store.recover_remainder(range.clone());
            let result = node.run_until_idle();
            assert!(result.is_ok() || node.power.is_off(), "{result:?}");
            node.crash(false, &mut cluster.random);
            node.start().expect("it starts");
        }
        assert_eq!(*cluster.handle(behind, range_id).expect("it exists").descriptor(), range);
        assert_eq!(cluster.remainder_spans(behind), [span(16..18)]);
        assert_eq!(cluster.values(behind, 16..KEYS), old);
    }
}
