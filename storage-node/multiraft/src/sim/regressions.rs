//! Bugs that random runs found, each reproduced as a scripted test.

use super::SimCluster;
use super::clients::key;
use super::network::{Packet, SnapshotJob};
use super::placement::Changes;
use super::settings::Plan;
use crate::store::handle::ReplicaHandle;
use crate::transport::Inbound;
use raft::eraftpb::HardState;
use rangedb_raft_log::{LogChange, LogWrite, RaftLog as _};
use rangedb_replica::Input;
use rangedb_replica::apply::Freeze;
use rangedb_replica::command::{BoundaryChange, MergeId, MergePlan, SplitPlan};
use rangedb_replica::membership::ReplicaChangeKind;
use rangedb_types::{
    Epoch, MonotonicClock as _, NodeId, RangeDescriptor, RangeId, Replica as Member, ReplicaRole,
    Span,
};
use std::sync::Arc;
use std::time::Duration;

pub(super) const LEFT: RangeId = RangeId(1);
pub(super) const RIGHT: RangeId = RangeId(2);
/// Longer than an election timeout.
const ELECTION: Duration = Duration::from_secs(1);
/// Maximum number of rounds in which a cluster without faults completes a request.
const ROUNDS: u32 = 400;

impl SimCluster {
    /// A cluster of three nodes with two ranges, without faults.
    pub(super) fn healthy() -> Self {
        Self::healthy_with(3)
    }

    /// As [`Self::healthy`]. Only the first three nodes have replicas.
    pub(super) fn healthy_with(nodes: u64) -> Self {
        Self::healthy_with_delay(nodes, 0)
    }

    pub(super) fn healthy_with_delay(nodes: u64, batch_delay_ms: u64) -> Self {
        let mut cluster =
            Self::new(1, Plan { nodes, raft_threads: 1, batch_delay_ms, ..Plan::of_seed(1) });
        cluster.until("a leader", |cluster| cluster.leader(LEFT).is_some());
        let plan = cluster.split_plan(12);
        cluster.change_bounds(LEFT, BoundaryChange::Split(plan));
        cluster.until("a right range", |cluster| cluster.leader(RIGHT).is_some());
        cluster
    }

    /// A plan to split the left range, or another one with as many replicas.
    pub(super) fn split_plan(&mut self, number: u64) -> SplitPlan {
        let copies = self.leader(LEFT).expect("it has a leader").1.descriptor().replicas.len();
        self.placement.split_plan(&[number], copies)
    }

    pub(super) fn until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        for _ in 0..ROUNDS {
            if done(self) {
                return;
            }
            self.healthy_round().expect("no invariant is violated");
        }
        panic!("timed out waiting for {what}");
    }

    pub(super) fn rounds(&mut self, count: u32) {
        for _ in 0..count {
            self.healthy_round().expect("no invariant is violated");
        }
    }

    pub(super) fn leader(&self, range_id: RangeId) -> Option<(usize, Arc<ReplicaHandle>)> {
        let mut leaders = self.leaders();
        leaders.retain(|(_, handle)| handle.range_id() == range_id);
        leaders.pop().filter(|(_, handle)| handle.status().leader.is_some())
    }

    pub(super) fn epoch(&self, range_id: RangeId) -> Epoch {
        self.leader(range_id).expect("it has a leader").1.descriptor().epoch
    }

    /// Proposes a change of bounds until it is applied.
    pub(super) fn change_bounds(&mut self, range_id: RangeId, change: BoundaryChange) {
        for _ in 0..ROUNDS {
            if let Some((at, _)) = self.leader(range_id) {
                let epoch = self.epoch(range_id);
                let answer = self.propose_boundary(at, range_id, epoch, change.clone());
                self.rounds(4);
                if *answer.lock() == Some(Ok(())) {
                    return;
                }
            } else {
                self.rounds(1);
            }
        }
        panic!("{change:?} is not applied");
    }

    /// Requests a change of the right range's replicas until it is applied.
    pub(super) fn change_members(&mut self, changes: &Changes, leave_joint: bool) {
        let before = self.epoch(RIGHT);
        for _ in 0..ROUNDS {
            if let Some((at, _)) = self.leader(RIGHT) {
                if self.epoch(RIGHT) != before {
                    return;
                }
                self.change(at, RIGHT, before, changes.clone(), leave_joint);
            }
            self.rounds(2);
        }
        panic!("{changes:?} is not applied");
    }

    /// Removes a follower from the right range, optionally disconnected. Returns its node.
    fn remove_follower(&mut self, cut_off: bool) -> usize {
        let behind = self.commit_removal(cut_off);
        self.cut.clear();
        self.until("its end", |cluster| cluster.handle(behind, RIGHT).is_none());
        behind
    }

    fn commit_removal(&mut self, cut_off: bool) -> usize {
        let behind = self.follower();
        let range = self.leader(RIGHT).expect("it has a leader").1.descriptor();
        let member = *range.replica_on(self.nodes[behind].id).expect("it is a member");
        self.change_members(&vec![(ReplicaChangeKind::Demote, member)], false);
        self.change_members(&Vec::new(), true);
        if cut_off {
            self.cut_off(behind);
        }
        let learner = Member { role: ReplicaRole::Learner, ..member };
        self.change_members(&vec![(ReplicaChangeKind::Remove, learner)], false);
        behind
    }

    /// Runs until `done`, without delivering snapshots.
    pub(super) fn until_without_snapshots(&mut self, done: impl Fn(&Self) -> bool) {
        for _ in 0..ROUNDS {
            if done(self) {
                return;
            }
            self.advance_time(50).expect("no invariant is violated");
            for packet in std::mem::take(&mut self.packets) {
                self.deliver(packet);
            }
            for at in 0..self.nodes.len() {
                self.run_node(at, true).expect("no invariant is violated");
            }
        }
        panic!("no snapshot is sent");
    }

    /// A round in which one node receives messages but runs none of its threads.
    pub(super) fn round_without(&mut self, at: usize) {
        self.advance_time(50).expect("no invariant is violated");
        for packet in std::mem::take(&mut self.packets) {
            self.deliver(packet);
        }
        for transfer in std::mem::take(&mut self.transfers) {
            self.deliver_transfer(transfer, true, true);
        }
        for other in (0..self.nodes.len()).filter(|other| *other != at) {
            self.run_node(other, true).expect("no invariant is violated");
        }
    }

    /// Rounds in which the apply threads of a node do not run.
    pub(super) fn rounds_without_applying(&mut self, at: usize, count: u32) {
        for _ in 0..count {
            self.round_without(at);
            let running = self.nodes[at].running.as_mut().expect("the node runs");
            running.store.run_raft_thread(0, 64).expect("the store works");
            self.collect(at).expect("no invariant is violated");
        }
    }

    /// Runs until a node is about to install a snapshot.
    fn until_install(&mut self, at: usize) {
        for _ in 0..ROUNDS {
            self.round_without(at);
            let running = self.nodes[at].running.as_mut().expect("the node runs");
            running.store.run_raft_thread(0, 64).expect("the store works");
            running.store.run_apply_thread(0, 64).expect("the store works");
            let installs =
                matches!(running.transport.jobs.lock().front(), Some(SnapshotJob::Install(..)));
            self.collect(at).expect("no invariant is violated");
            if installs {
                return;
            }
        }
        panic!("no snapshot is installed");
    }

    pub(super) fn freeze(&mut self) -> MergeId {
        let left_version = self.epoch(LEFT).version;
        let merge_id = MergeId { left_range_id: LEFT, left_version };
        self.change_bounds(RIGHT, BoundaryChange::Freeze(merge_id));
        merge_id
    }

    /// Freezes the right range and returns the plan to merge it into the left one.
    pub(super) fn freeze_for(&mut self, left: RangeId, right: RangeId) -> MergePlan {
        let merge_id = MergeId { left_range_id: left, left_version: self.epoch(left).version };
        self.change_bounds(right, BoundaryChange::Freeze(merge_id));
        let (_, handle) = self.leader(right).expect("it has a leader");
        let freeze = handle.frozen().expect("it is frozen").position;
        MergePlan { right: (*handle.descriptor()).clone(), freeze }
    }

    pub(super) fn thaw(&mut self, merge_id: MergeId) {
        self.change_bounds(LEFT, BoundaryChange::RaiseVersion(merge_id.left_version));
        self.change_bounds(RIGHT, BoundaryChange::Thaw(merge_id));
    }

    /// A node that does not lead the right range.
    pub(super) fn follower(&self) -> usize {
        let (leader, _) = self.leader(RIGHT).expect("it has a leader");
        (leader + 1) % self.nodes.len()
    }

    /// Makes a range's leader truncate its log as far as possible.
    pub(super) fn truncate_log(&mut self, range_id: RangeId) {
        let (at, handle) = self.leader(range_id).expect("it has a leader");
        let node = &mut self.nodes[at];
        node.log.request_purge(handle.replica_id());
        node.running.as_mut().expect("the node runs").store.compact_logs().expect("the disks work");
        self.rounds(2);
    }

    pub(super) fn frozen(&self, at: usize) -> Option<Freeze> {
        self.handle(at, RIGHT).expect("the replica exists").frozen()
    }
}

/// Regression: the replica stayed frozen, and served nothing after it had become leader.
#[test]
fn a_replica_that_is_thawed_by_a_snapshot_serves() {
    let mut cluster = SimCluster::healthy();
    let merge_id = cluster.freeze();
    let behind = cluster.follower();
    cluster.until("the freeze everywhere", |cluster| cluster.frozen(behind).is_some());
    // Disconnected, and not restarted: a restart would load the state from disk.
    cluster.cut_off(behind);
    cluster.thaw(merge_id);
    cluster.truncate_log(RIGHT);
    cluster.cut.clear();
    cluster.until("a snapshot", |cluster| cluster.checker.snapshots > 0);
    cluster.rounds(10);
    assert_eq!(cluster.frozen(behind), None);
    let to = cluster.handle(behind, RIGHT).expect("the replica exists").replica_id();
    let (at, _) = cluster.leader(RIGHT).expect("it has a leader");
    cluster.nodes[at]
        .running
        .as_ref()
        .expect("the node runs")
        .store
        .input(RIGHT, Input::TransferLeader { to });
    cluster.until("the new leader", |cluster| {
        cluster.handle(behind, RIGHT).is_some_and(|handle| handle.leadership().is_some())
    });
}

/// A node that is behind a merge learns of the merged range from another range that was split off since, and removes
/// the replica that was merged away; then it reaches the merge through its log, not through a snapshot.
#[test]
fn a_merge_whose_right_range_is_gone_waits_for_a_snapshot() {
    let mut cluster = SimCluster::healthy();
    let (at, left) = cluster.leader(LEFT).expect("it has a leader");
    let right = cluster.leader(RIGHT).expect("it has a leader").1.descriptor();
    if let Some(to) = right.replica_on(cluster.nodes[at].id).map(|member| member.replica_id) {
        let (from, _) = cluster.leader(RIGHT).expect("it has a leader");
        cluster.transfer_to(from, RIGHT, to);
    }
    cluster.rounds(20);
    cluster.freeze();
    cluster.rounds(20);
    let freeze = cluster.leader(RIGHT).expect("it has a leader").1.frozen().expect("it is frozen");
    let behind = (at + 1) % cluster.nodes.len();
    cluster.cut_off(behind);
    let plan = MergePlan { right: (*right).clone(), freeze: freeze.position };
    cluster.change_bounds(LEFT, BoundaryChange::Merge(plan));
    cluster.nodes[behind].running.as_ref().expect("the node runs").store.confirm_merged_away(RIGHT);
    cluster.rounds(2);
    assert!(cluster.handle(behind, RIGHT).is_none());
    cluster.cut.clear();
    cluster.until("the merge", |cluster| {
        let follower = cluster.handle(behind, LEFT).expect("the replica exists");
        follower.descriptor().span == Span::all()
            && follower.applied_index() >= left.applied_index()
    });
}

/// A node is behind two merges, and the right range of the first one no longer exists there. The right range of the
/// second merge stalls at the first one.
#[test]
fn a_merge_whose_right_range_is_stalled_waits_for_a_snapshot() {
    let mut cluster = SimCluster::healthy();
    let plan = cluster.split_plan(6);
    let middle = plan.parts[0].new_range_id;
    cluster.change_bounds(LEFT, BoundaryChange::Split(plan));
    cluster.until("a middle range", |cluster| cluster.leader(middle).is_some());
    let first = cluster.freeze_for(middle, RIGHT);
    let behind = cluster.follower();
    cluster.rounds(20);
    cluster.cut_off(behind);
    cluster.rounds(60);
    cluster.change_bounds(middle, BoundaryChange::Merge(first));
    let second = cluster.freeze_for(LEFT, middle);
    cluster.nodes[behind].running.as_ref().expect("the node runs").store.confirm_merged_away(RIGHT);
    cluster.cut.clear();
    cluster.rounds(60);
    cluster.change_bounds(LEFT, BoundaryChange::Merge(second));
    cluster.until("the merge", |cluster| {
        let follower = cluster.handle(behind, LEFT).expect("the replica exists");
        follower.descriptor().span == Span::all()
    });
}

/// A split is committed with the help of a node that cannot apply the merge before it. A snapshot moves that node, and
/// another one that was down, past the split: the new range has a replica on one node only.
#[test]
fn a_range_with_only_one_replica_made_by_its_split_elects_a_leader() {
    let mut cluster = SimCluster::healthy();
    let merge = cluster.freeze_for(LEFT, RIGHT);
    cluster.rounds(20);
    let (at, left) = cluster.leader(LEFT).expect("it has a leader");
    let (stuck, crashed) = ((at + 1) % 3, (at + 2) % 3);
    cluster.crash(crashed, true);
    let epoch = cluster.epoch(LEFT);
    let version = epoch.version.max(merge.right.epoch.version) + 1;
    cluster.propose_boundary(at, LEFT, epoch, BoundaryChange::Merge(merge));
    cluster.rounds_without_applying(stuck, 20);
    let plan = cluster.split_plan(18);
    let new = plan.parts[0].new_range_id;
    let split = BoundaryChange::Split(plan);
    cluster.propose_boundary(at, LEFT, Epoch { version, ..epoch }, split);
    cluster.rounds_without_applying(stuck, 20);
    assert_eq!(left.descriptor().span.end, key(18));
    cluster.nodes[stuck].running.as_ref().expect("the node runs").store.confirm_merged_away(RIGHT);
    cluster.rounds_without_applying(stuck, 1);
    cluster.truncate_log(LEFT);
    cluster.start(crashed).expect("it starts");
    cluster.until("its leader", |cluster| cluster.leader(new).is_some());
    cluster.until("its replicas", |cluster| {
        (0..3).all(|at| cluster.handle(at, new).is_some() && cluster.handle(at, RIGHT).is_none())
    });
}

/// Regression: a node without either range received a snapshot of a range and one of a range that was split off it
/// since. Both found their keys free and were installed over each other.
#[test]
fn snapshots_of_the_same_keys_are_not_installed_over_each_other() {
    let mut cluster = SimCluster::new(1, Plan { nodes: 4, raft_threads: 1, ..Plan::of_seed(1) });
    cluster.until("a leader", |cluster| cluster.leader(LEFT).is_some());
    let (at, left) = cluster.leader(LEFT).expect("it has a leader");
    let (replica_id, node_id) = (cluster.placement.new_replica_id(LEFT), cluster.nodes[3].id);
    let learner = Member { replica_id, node_id, role: ReplicaRole::Learner };
    let add = vec![(ReplicaChangeKind::AddLearner, learner)];
    cluster.change(at, LEFT, left.descriptor().epoch, add, false);
    let on_its_way = |range_id| {
        move |cluster: &SimCluster| {
            cluster.transfers.iter().any(|transfer| transfer.job.descriptor.range_id == range_id)
        }
    };
    cluster.until_without_snapshots(on_its_way(LEFT));
    let plan = cluster.split_plan(12);
    let epoch = cluster.epoch(LEFT);
    cluster.propose_boundary(at, LEFT, epoch, BoundaryChange::Split(plan));
    cluster.until_without_snapshots(on_its_way(RIGHT));
    for transfer in std::mem::take(&mut cluster.transfers) {
        cluster.deliver_transfer(transfer, true, true);
    }
    cluster
        .until("both", |cluster| [LEFT, RIGHT].iter().all(|id| cluster.handle(3, *id).is_some()));
}

/// Regression: the replica's state was already merged away, but its Raft thread was not notified yet. raft-rs treated
/// the missing state as a disk failure and ended the process.
#[test]
fn a_leader_that_was_just_merged_survives_a_follower_that_needs_a_snapshot() {
    let mut cluster = SimCluster::healthy();
    let (at, _) = cluster.leader(RIGHT).expect("it has a leader");
    let crashed = cluster.follower();
    cluster.crash(crashed, true);
    let merge = cluster.freeze_for(LEFT, RIGHT);
    cluster.rounds(60);
    cluster.truncate_log(RIGHT);
    let (left_at, _) = cluster.leader(LEFT).expect("it has a leader");
    assert_eq!(cluster.leader(RIGHT).expect("it has a leader").0, at);
    let epoch = cluster.epoch(LEFT);
    cluster.propose_boundary(left_at, LEFT, epoch, BoundaryChange::Merge(merge));
    cluster.rounds_without_applying(at, 20);
    cluster.start(crashed).expect("it starts");
    let from = cluster.nodes[crashed].id;
    let is_from_restarted = |packet: &Packet| {
        packet.inbound.from_node == from
            && packet.inbound.range_id == RIGHT
            && packet.to == NodeId(at as u64 + 1)
    };
    for _ in 0..ROUNDS {
        cluster.rounds_without_applying(at, 1);
        if cluster.packets.iter().any(is_from_restarted) {
            break;
        }
    }
    let store = &mut cluster.nodes[at].running.as_mut().expect("the node runs").store;
    for packet in cluster.packets.iter().filter(|packet| is_from_restarted(packet)) {
        store.deliver(packet.inbound.clone());
    }
    store.run_apply_thread(0, 64).expect("the store works");
    store.run_raft_thread(0, 64).expect("the store works");
    assert!(cluster.handle(at, RIGHT).is_none());
}

/// A learner never campaigns, so no other replica could answer it that it was removed.
#[test]
fn a_learner_that_was_removed_while_disconnected_is_deleted() {
    SimCluster::healthy().remove_follower(true);
}

#[test]
fn a_removed_replica_that_reaches_no_other_one_is_deleted_and_a_member_stays() {
    let mut cluster = SimCluster::healthy();
    let behind = cluster.commit_removal(true);
    cluster.rounds(4 * ROUNDS);
    assert!(cluster.handle(behind, RIGHT).is_none());
    assert!(cluster.handle(behind, LEFT).is_some());
}

/// Regression: a split was durable and its new replica on the way to the Raft thread, when a message created another
/// replica, whose log had a term but no entries. The store could not be started from that state.
#[test]
fn a_message_does_not_overtake_the_replica_that_a_split_makes() {
    let mut cluster = SimCluster::healthy();
    let (at, _) = cluster.leader(LEFT).expect("it has a leader");
    let behind = (at + 1) % cluster.nodes.len();
    let plan = cluster.split_plan(6);
    let (new, replica_id) = (plan.parts[0].new_range_id, plan.parts[0].new_replica_ids[behind]);
    let epoch = cluster.epoch(LEFT);
    cluster.propose_boundary(at, LEFT, epoch, BoundaryChange::Split(plan));
    for _ in 0..ROUNDS {
        cluster.rounds_without_applying(behind, 1);
        if cluster.leader(new).is_some()
            && cluster.packets.iter().any(|packet| packet.inbound.to_replica == replica_id)
        {
            break;
        }
    }
    let mut packets = std::mem::take(&mut cluster.packets);
    packets.retain(|packet| packet.inbound.to_replica == replica_id);
    assert!(!packets.is_empty());
    let store = &mut cluster.nodes[behind].running.as_mut().expect("the node runs").store;
    for packet in &packets {
        store.deliver(packet.inbound.clone());
    }
    store.run_apply_thread(0, 64).expect("the store works");
    for _ in &packets {
        store.run_raft_thread(0, 1).expect("the store works");
        assert!(store.cores().all(|(range_id, _)| range_id != new));
    }
    // As left by a replica that an earlier message created, before the left range's new bounds were known on this node.
    let hard_state = HardState { term: 2, ..HardState::default() };
    let changes = vec![LogChange::SetHardState { replica_id, hard_state }];
    cluster.nodes[behind].log.write(LogWrite { changes }, true).expect("the disk works");
    cluster.crash(behind, false);
    cluster.start(behind).expect("it starts");
    cluster.until("the new range", |cluster| cluster.handle(behind, new).is_some());
}

/// After a removal, the installation would write the state of a replica that no longer exists.
#[test]
fn a_replica_is_not_removed_while_it_installs_a_snapshot() {
    let mut cluster = SimCluster::healthy();
    let behind = cluster.remove_follower(false);
    let replica_id = cluster.placement.new_replica_id(RIGHT);
    let node_id = cluster.nodes[behind].id;
    let learner = Member { replica_id, node_id, role: ReplicaRole::Learner };
    let (at, leader) = cluster.leader(RIGHT).expect("it has a leader");
    let range = (*leader.descriptor()).clone();
    cluster.change(at, RIGHT, range.epoch, vec![(ReplicaChangeKind::AddLearner, learner)], false);
    cluster.until_install(behind);
    let epoch = Epoch { conf_version: range.epoch.conf_version + 9, ..range.epoch };
    let store = &cluster.nodes[behind].running.as_ref().expect("the node runs").store;
    store.deliver(Inbound {
        from_node: cluster.nodes[at].id,
        range_id: RIGHT,
        from_replica: leader.replica_id(),
        to_replica: replica_id,
        epoch,
        span: range.span.clone(),
        message: None,
        support_epoch: None,
        removal_proof: Some(RangeDescriptor { epoch, ..range }),
    });
    // The node is disconnected, because the leader's next message would repair the replica and hide the bug.
    cluster.cut_off(behind);
    cluster.rounds(2);
    assert!(cluster.handle(behind, RIGHT).is_some());
}

/// Followers that have applied a split no longer keep their lease promise for the right range's keys.
#[test]
fn the_lease_runs_out_while_the_bounds_change() {
    let mut cluster = SimCluster::healthy();
    let holds = |cluster: &SimCluster| {
        let (_, left) = cluster.leader(LEFT).expect("it has a leader");
        left.leadership().is_some_and(|leadership| left.lease_holds(leadership.term))
    };
    cluster.until("a lease", holds);
    let (at, left) = cluster.leader(LEFT).expect("it has a leader");
    let (plan, epoch, term) = (cluster.split_plan(5), cluster.epoch(LEFT), left.status().term);
    cluster.propose_boundary(at, LEFT, epoch, BoundaryChange::Split(plan));
    let begun = cluster.nodes[at].clock.now();
    while cluster.nodes[at].clock.now().since(begun) < 2 * ELECTION {
        cluster.rounds_without_applying(at, 1);
    }
    assert!(left.status().is_leader && left.status().term == term, "it leads on");
    assert!(left.descriptor().epoch == epoch && !holds(&cluster), "it is not renewed");
    cluster.until("a lease again", |cluster| cluster.epoch(LEFT) != epoch && holds(cluster));
}
