//! Nodes that are behind a freeze, a merge or a split when their range needs them.

use super::SimCluster;
use super::network::{Packet, SnapshotTransfer};
use super::regressions::{LEFT, RIGHT};
use crate::merge::thaw::ThawStep;
use crate::transport::Inbound;
use rangedb_replica::command::{BoundaryChange, MergePlan};
use rangedb_types::{Epoch, RangeId, ReplicaId, Span};

impl SimCluster {
    /// Freezes the right range, and lets a node that has applied the freeze need a snapshot. Returns the merge, the
    /// node, and its snapshot, which is not delivered.
    fn snapshot_behind_freeze(&mut self) -> (MergePlan, usize, SnapshotTransfer) {
        let merge = self.freeze_for(LEFT, RIGHT);
        self.rounds(20);
        // The next leader appends an entry behind the freeze.
        let (behind, _) = self.leader(RIGHT).expect("it has a leader");
        self.crash(behind, true);
        self.until("the next leader", |cluster| cluster.leader(RIGHT).is_some());
        self.rounds(20);
        self.truncate_log(RIGHT);
        self.start(behind).expect("it starts");
        self.until_without_snapshots(|cluster| !cluster.transfers.is_empty());
        assert!(self.frozen(behind).is_some());
        (merge, behind, self.transfers.remove(0))
    }

    /// Freezes the right range. Returns the merge, the node that leads the left range, and another one that leads the right.
    fn freeze_with_separate_leaders(&mut self) -> (MergePlan, usize, usize) {
        let (at, _) = self.leader(LEFT).expect("it has a leader");
        let other = (at + 1) % 3;
        let to = self.handle(other, RIGHT).expect("the replica exists").replica_id();
        self.rounds(20);
        self.transfer_to(self.leader(RIGHT).expect("it has a leader").0, RIGHT, to);
        self.until("the transfer", |it| it.leader(RIGHT).is_some_and(|(at, _)| at == other));
        let merge = self.freeze_for(LEFT, RIGHT);
        self.rounds(20);
        (merge, at, other)
    }

    /// Applies changes of the left range's bounds on its leader `at`. The node `other` learns of them only by a snapshot.
    /// The third node has the entries, but applies nothing, and new ranges reach no other node.
    fn change_left_range_unnoticed(
        &mut self,
        at: usize,
        other: usize,
        changes: [BoundaryChange; 2],
    ) {
        let (third, other_id) = (3 - at - other, self.nodes[other].id);
        for change in changes {
            let answer = self.propose_boundary(at, LEFT, self.epoch(LEFT), change);
            for _ in 0..6 {
                self.packets.retain(|it| it.to != other_id || it.inbound.range_id != LEFT);
                self.round_of_old_ranges(third);
            }
            assert_eq!(*answer.lock(), Some(Ok(())));
        }
        let (_, left) = self.leader(LEFT).expect("it has a leader");
        let node = &mut self.nodes[at];
        node.log.request_purge(left.replica_id());
        node.running.as_mut().expect("the node runs").store.compact_logs().expect("the disks work");
        self.packets.retain(|it| it.to != other_id || it.inbound.range_id != LEFT);
        let copy = self.handle(other, LEFT).expect("the replica exists");
        for _ in 0..100 {
            if copy.descriptor() != left.descriptor() {
                self.round_of_old_ranges(third);
            }
        }
        assert_eq!(copy.unmerged_since(), left.descriptor().epoch.version, "it got a snapshot");
    }

    /// A round in which `stalled` applies nothing, and only the first two ranges exchange messages.
    fn round_of_old_ranges(&mut self, stalled: usize) {
        let is_old = |range_id: RangeId| [LEFT, RIGHT].contains(&range_id);
        self.packets.retain(|it| is_old(it.inbound.range_id));
        self.deliver_all_frames(None);
        self.rounds_without_applying(stalled, 1);
    }
}

/// Regression: the range had no leader, so placement had no report by which to confirm the removal of the merged range.
#[test]
fn a_replica_votes_although_a_merged_range_still_has_its_keys() {
    let mut cluster = SimCluster::healthy();
    let merge = cluster.freeze_for(LEFT, RIGHT);
    cluster.rounds(20);
    let (at, _) = cluster.leader(LEFT).expect("it has a leader");
    let (behind, lost) = ((at + 1) % 3, (at + 2) % 3);
    cluster.crash(behind, true);
    cluster.change_bounds(LEFT, BoundaryChange::Merge(merge));
    let plan = cluster.split_plan(12);
    let new = plan.parts[0].new_range_id;
    cluster.change_bounds(LEFT, BoundaryChange::Split(plan));
    cluster.truncate_log(LEFT);
    cluster.crash(lost, true);
    cluster.rounds(100);
    assert!(cluster.leader(new).is_none());
    cluster.start(behind).expect("it starts");
    cluster.until("its leader", |cluster| {
        cluster.leader(new).is_some_and(|(_, handle)| handle.leadership().is_some())
    });
    assert!(cluster.handle(behind, new).is_some() && cluster.handle(behind, RIGHT).is_none());
}

/// Regression: the thaw needed the follower, and the follower a snapshot, which the frozen range did not give.
#[test]
fn a_frozen_range_is_thawed_with_a_follower_that_needs_a_snapshot() {
    let mut cluster = SimCluster::healthy();
    let behind = cluster.follower();
    cluster.crash(behind, true);
    let merge_id = cluster.freeze();
    cluster.truncate_log(RIGHT);
    cluster.start(behind).expect("it starts");
    cluster.crash((behind + 1) % 3, true);
    cluster.until("the freeze", |cluster| cluster.frozen(behind).is_some());
    assert!(cluster.checker.snapshots > 0);
    cluster.thaw(merge_id);
    cluster.until("the thaw", |cluster| cluster.frozen(behind).is_none());
}

/// The snapshot arrives before each step of the merge, and is installed after the last one that can be taken.
#[test]
fn a_range_is_not_merged_while_it_installs_a_snapshot() {
    for tasks_before in 0..8 {
        let mut cluster = SimCluster::healthy();
        let (merge, behind, snapshot) = cluster.snapshot_behind_freeze();
        let (at, _) = cluster.leader(LEFT).expect("it has a leader");
        cluster.propose_boundary(at, LEFT, cluster.epoch(LEFT), BoundaryChange::Merge(merge));
        cluster.rounds_without_applying(behind, 20);
        let store = &mut cluster.nodes[behind].running.as_mut().expect("the node runs").store;
        store.run_apply_thread(0, tasks_before).expect("the store works");
        cluster.deliver_transfer(snapshot, true, true);
        let store = &mut cluster.nodes[behind].running.as_mut().expect("the node runs").store;
        for _ in 0..3 {
            store.run_raft_thread(0, 64).expect("the store works");
            store.run_apply_thread(0, 64).expect("the store works");
        }
        cluster.rounds(4);
        let left = cluster.handle(behind, LEFT).expect("the replica exists");
        assert_eq!(left.descriptor().span, Span::all(), "after {tasks_before} tasks");
        assert!(cluster.handle(behind, RIGHT).is_none());
    }
}

/// Regression: the right replica was handed over to a left one that was gone, and could never be removed. Its own removal
/// is ordered before each step of the merge.
#[test]
fn a_range_is_removed_although_the_neighbour_that_requested_it_was_removed_first() {
    for tasks_before in 0..8 {
        let mut cluster = SimCluster::healthy();
        let merge = cluster.freeze_for(LEFT, RIGHT);
        cluster.rounds(20);
        let (at, _) = cluster.leader(LEFT).expect("it has a leader");
        let behind = (at + 1) % 3;
        cluster.propose_boundary(at, LEFT, cluster.epoch(LEFT), BoundaryChange::Merge(merge));
        cluster.rounds_without_applying(behind, 20);
        let store = &mut cluster.nodes[behind].running.as_mut().expect("the node runs").store;
        for (range_id, tasks) in [(LEFT, tasks_before), (RIGHT, 64)] {
            store.confirm_merged_away(range_id);
            store.run_raft_thread(0, 64).expect("the store works");
            store.run_apply_thread(0, tasks).expect("the store works");
        }
        for (candidate, _) in store.take_removal_candidates() {
            store.confirm_merged_away(candidate.range_id());
        }
        for _ in 0..3 {
            store.run_raft_thread(0, 64).expect("the store works");
            store.run_apply_thread(0, 64).expect("the store works");
        }
        assert!(store.handles().is_empty(), "after {tasks_before} tasks");
    }
}

/// The removal of the empty replica would otherwise leave the data of the split behind, without a replica.
#[test]
fn a_split_that_overtakes_the_removal_of_an_empty_replica_keeps_its_replica() {
    let mut cluster = SimCluster::healthy();
    let (at, _) = cluster.leader(LEFT).expect("it has a leader");
    let behind = (at + 1) % 3;
    let plan = cluster.split_plan(6);
    let (new, replica_id) = (plan.parts[0].new_range_id, plan.parts[0].new_replica_ids[behind]);
    cluster.propose_boundary(at, LEFT, cluster.epoch(LEFT), BoundaryChange::Split(plan));
    cluster.rounds_without_applying(behind, 1);
    let is_request = |packet: &&Packet| packet.inbound.to_replica == replica_id;
    for _ in 0..20 {
        if !cluster.packets.iter().any(|packet| is_request(&packet)) {
            cluster.rounds_without_applying(behind, 1);
        }
    }
    let request = cluster.packets.iter().find(is_request).expect("it campaigns").inbound.clone();
    cluster.packets.retain(|packet| !is_request(&packet));
    let store = &mut cluster.nodes[behind].running.as_mut().expect("the node runs").store;
    for _ in 0..2 {
        store.deliver(request.clone());
        store.run_raft_thread(0, 64).expect("the store works");
    }
    assert!(store.cores().any(|(range_id, core)| range_id == new && !core.is_initialised()));
    cluster.rounds_without_applying(behind, 10);
    let epoch = Epoch { conf_version: request.epoch.conf_version + 9, ..request.epoch };
    let store = &mut cluster.nodes[behind].running.as_mut().expect("the node runs").store;
    store.deliver(Inbound { to_replica: ReplicaId(replica_id.get() + 100), epoch, ..request });
    store.run_apply_thread(0, 64).expect("the store works");
    store.run_raft_thread(0, 64).expect("the store works");
    assert!(cluster.handle(behind, new).is_some());
}

/// Regression: the left range had a later version and its old bounds, which was taken for an aborted merge. The thawed
/// range then covered the keys of another one, and the left replica that had yet to apply the merge halted.
#[test]
fn a_merged_range_is_not_thawed_after_a_split_at_its_old_bound() {
    let mut cluster = SimCluster::healthy();
    let (merge, at, other) = cluster.freeze_with_separate_leaders();
    let (split, third) = (cluster.split_plan(12), 3 - at - other);
    let changes = [BoundaryChange::Merge(merge), BoundaryChange::Split(split)];
    cluster.change_left_range_unnoticed(at, other, changes);
    let right = cluster.handle(other, RIGHT).expect("the replica exists");
    let mut steps = Vec::new();
    for _ in 0..10 {
        steps.push(cluster.advance_thaw(other, &right));
        cluster.round_of_old_ranges(third);
    }
    assert!(right.is_leader() && right.frozen().is_some());
    assert!(steps.contains(&ThawStep::Probe) && !steps.contains(&ThawStep::Thaw), "{steps:?}");
    cluster.until("its end", |it| (0..3).all(|at| it.handle(at, RIGHT).is_none()));
    let left = cluster.handle(third, LEFT).expect("the replica exists");
    cluster.until("the split", |it| left.descriptor().epoch == it.epoch(LEFT));
}

/// The left replica on the leader's node looks as in the test above.
#[test]
fn a_range_whose_replicas_all_respond_is_thawed_after_an_abort_that_its_node_has_missed() {
    let mut cluster = SimCluster::healthy();
    let (_, at, other) = cluster.freeze_with_separate_leaders();
    let version = cluster.epoch(LEFT).version;
    let changes = [version, version + 1].map(BoundaryChange::RaiseVersion);
    cluster.change_left_range_unnoticed(at, other, changes);
    let right = cluster.handle(other, RIGHT).expect("the replica exists");
    for step in [ThawStep::Probe, ThawStep::Thaw] {
        assert_eq!(cluster.advance_thaw(other, &right), step);
        cluster.rounds(4);
    }
    assert_eq!(right.frozen(), None);
}
