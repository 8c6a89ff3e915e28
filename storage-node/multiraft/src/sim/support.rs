//! Support between nodes: what idle ranges send, and each way in which a binding has to end
//! (`docs/internals/leases.md`). The invariants are checked in every round.

use super::SimCluster;
use super::clients::key;
use super::leases::is_leased;
use super::regressions::{LEFT, RIGHT};
use crate::store::recovery_task::RecoveryTask;
use rangedb_proto::internal::v1::RangeNotice;
use rangedb_replica::Input;
use rangedb_replica::command::BoundaryChange;
use rangedb_types::RangeId;

/// The length of a promise, in rounds of 50 ms.
const PROMISE_ROUNDS: u32 = 20;
/// The rounds that a failover takes: a promise, a tick to notice its end, and an election.
const FAILOVER_ROUNDS: u32 = 26;

impl SimCluster {
    /// Two ranges whose replicas are all quiescent. Returns the node that leads both.
    fn idle() -> (Self, usize) {
        Self::idle_with_delay(0)
    }

    fn idle_with_delay(batch_delay_ms: u64) -> (Self, usize) {
        let mut cluster = Self::healthy_with_delay(3, batch_delay_ms);
        let at = cluster.until_leased();
        cluster.until_quiescent();
        assert_eq!(cluster.leader(RIGHT).map(|(at, _)| at), Some(at));
        (cluster, at)
    }

    fn until_quiescent(&mut self) {
        self.until("quiescence", |cluster| {
            let running = cluster.nodes.iter().filter_map(|node| node.running.as_ref());
            running.flat_map(|it| it.store.cores()).all(|(_, core)| core.is_quiescent())
        });
        self.rounds(2);
    }

    fn is_leased_at(&self, at: usize, range_id: RangeId) -> bool {
        self.handle(at, range_id).is_some_and(|handle| is_leased(&handle))
    }

    fn has_successor(&self, at: usize, range_id: RangeId) -> bool {
        (0..self.nodes.len()).any(|other| other != at && self.is_leased_at(other, range_id))
    }

    fn term(&self, at: usize) -> u64 {
        self.handle(at, LEFT).expect("the replica exists").status().term
    }

    /// The number of Raft messages and notices that were sent.
    fn sent(&self) -> u64 {
        self.checker.messages + self.streams.notices
    }

    /// Proposes a write on the leader's node. Its first appends are in `packets` afterwards.
    fn begin_put(&mut self, at: usize, key_number: u64) {
        self.evaluate(key(key_number)).expect("the range has a leader");
        self.propose_evaluated();
        self.run_node(at, true).expect("no invariant is violated");
    }

    fn ready_calls(&self, range_id: RangeId) -> u64 {
        let running = self.nodes.iter().filter_map(|node| node.running.as_ref());
        running.map(|it| it.store.ready_calls(range_id)).sum()
    }

    fn applied_indexes(&self, range_id: RangeId) -> [u64; 3] {
        [0, 1, 2].map(|at| self.handle(at, range_id).expect("the replica exists").applied_index())
    }

    /// Makes the leader of the left range step down as if it had been removed, while its node lives on.
    fn remove_leader(&mut self, at: usize) {
        self.nodes[at].running.as_ref().expect("the node runs").store.confirm_merged_away(LEFT);
        self.run_node(at, true).expect("no invariant is violated");
    }
}

#[test]
fn an_idle_range_keeps_its_lease_without_a_message() {
    let (mut cluster, at) = SimCluster::idle();
    let before = cluster.sent();
    for _ in 0..500 {
        cluster.rounds(1);
        assert!(cluster.is_leased_at(at, LEFT) && cluster.is_leased_at(at, RIGHT));
    }
    assert_eq!(cluster.sent(), before);
    assert_eq!(cluster.handle(at, LEFT).map(|it| it.status().down), Some(Vec::new()));
}

#[test]
fn a_write_sends_six_messages_and_reaches_every_replica() {
    let (mut cluster, _) = SimCluster::idle();
    for _ in 0..5 {
        let before = cluster.sent();
        cluster.evaluate(key(1)).expect("the range has a leader");
        cluster.propose_evaluated();
        cluster.rounds(41);
        assert_eq!(cluster.sent() - before, 6);
        let applied = |at| cluster.handle(at, LEFT).map(|handle| handle.applied_index());
        assert_eq!([applied(1), applied(2)], [applied(0); 2]);
    }
}

#[test]
fn a_put_to_an_idle_range_visits_replicas_at_most_eight_times() {
    let (mut cluster, at) = SimCluster::idle_with_delay(10);
    // The number of rounds is odd, so the puts meet the ticks in both phases.
    for _ in 0..4 {
        let before =
            [LEFT, RIGHT].map(|id| (id, cluster.ready_calls(id), cluster.applied_indexes(id)));
        cluster.begin_put(at, 1);
        cluster.rounds(1);
        cluster.begin_put(at, 13);
        cluster.rounds(40);
        for (range_id, calls, applied) in before {
            let visits = cluster.ready_calls(range_id) - calls;
            println!("a put to the idle range {range_id} visits replicas {visits} times");
            assert!((3..=8).contains(&visits));
            assert_eq!(cluster.applied_indexes(range_id), applied.map(|index| index + 1));
        }
    }
}

#[test]
fn ranges_on_the_same_nodes_share_a_quorum_and_commit_without_it() {
    let (mut cluster, at) = SimCluster::idle_with_delay(10);
    let applied = cluster.applied_indexes(RIGHT)[at];
    cluster.begin_put(at, 1);
    assert_eq!(cluster.packets.len(), 2, "both followers compete");
    let fastest = cluster.nodes[usize::from(at == 0)].id;
    cluster.packets.retain(|packet| packet.to == fastest);
    cluster.rounds(1);
    cluster.begin_put(at, 13);
    let lost: Vec<_> = cluster.packets.drain(..).map(|packet| packet.to).collect();
    assert_eq!(lost, [fastest]);
    cluster.rounds(1);
    assert_eq!(cluster.applied_indexes(RIGHT)[at], applied + 1);
}

#[test]
fn followers_elect_a_leader_as_soon_as_their_promise_is_over() {
    let (mut cluster, at) = SimCluster::idle();
    cluster.crash(at, true);
    cluster.rounds(FAILOVER_ROUNDS);
    assert!(cluster.has_successor(at, LEFT) && cluster.has_successor(at, RIGHT));
    let leader = |range_id| cluster.leader(range_id).map(|(at, _)| at);
    assert_ne!(leader(LEFT), leader(RIGHT), "the id of a range chooses its candidate");
}

#[test]
fn a_follower_that_is_away_wakes_its_leader_only_to_be_reported_and_when_it_returns() {
    let (mut cluster, at) = SimCluster::idle();
    let (away, term) = ((at + 1) % 3, cluster.term(at));
    let away_id = cluster.handle(away, LEFT).expect("the replica exists").replica_id();
    cluster.crash(away, true);
    cluster.rounds(2 * PROMISE_ROUNDS);
    cluster.evaluate(key(1)).expect("the range has a leader");
    cluster.propose_evaluated();
    cluster.rounds(4);
    let (before, leader) = (cluster.sent(), cluster.handle(at, LEFT).expect("it leads"));
    cluster.rounds(10 * PROMISE_ROUNDS);
    assert_eq!((cluster.sent(), leader.status().down), (before, vec![away_id]));
    cluster.start(away).expect("the node starts");
    cluster.rounds(PROMISE_ROUNDS);
    let applied = cluster.handle(away, LEFT).map(|handle| handle.applied_index());
    assert_eq!((applied, leader.status().down), (Some(leader.applied_index()), Vec::new()));
    assert_eq!(cluster.term(at), term);
}

#[test]
fn a_new_range_reports_the_follower_on_a_node_that_was_down_before() {
    let (mut cluster, at) = SimCluster::idle();
    cluster.crash((at + 1) % 3, true);
    cluster.rounds(12 * PROMISE_ROUNDS);
    let plan = cluster.split_plan(5);
    cluster.change_bounds(LEFT, BoundaryChange::Split(plan));
    cluster.rounds(PROMISE_ROUNDS);
    let down: Vec<_> = cluster.leaders().iter().map(|(_, it)| it.status().down.len()).collect();
    assert_eq!(down, [1; 3]);
}

#[test]
fn a_leader_that_steps_down_on_a_living_node_releases_its_followers() {
    let (mut cluster, at) = SimCluster::idle();
    cluster.remove_leader(at);
    cluster.rounds(PROMISE_ROUNDS / 2);
    assert!(cluster.has_successor(at, LEFT) && cluster.is_leased_at(at, RIGHT));
}

#[test]
fn a_release_that_is_lost_with_its_stream_is_replaced_by_the_end_of_the_epoch() {
    let (mut cluster, at) = SimCluster::idle();
    cluster.remove_leader(at);
    cluster.streams.close_all_of(cluster.nodes[at].id);
    cluster.rounds(PROMISE_ROUNDS / 2);
    assert!(!cluster.has_successor(at, LEFT), "a new stream shortens no promise");
    cluster.until("a successor", |cluster| cluster.has_successor(at, LEFT));
    assert!(cluster.is_leased_at(at, RIGHT), "its followers were bound again");
}

#[test]
fn a_late_release_ends_no_newer_binding() {
    let (mut cluster, at) = SimCluster::idle();
    let term = cluster.term(at) - 1;
    let notice = RangeNotice { range_id: LEFT.get(), term, ..RangeNotice::default() };
    for running in cluster.nodes.iter().filter_map(|node| node.running.as_ref()) {
        running.store.receive_notices(vec![notice]);
    }
    let before = cluster.sent();
    cluster.rounds(3 * PROMISE_ROUNDS);
    assert!(cluster.sent() == before && cluster.is_leased_at(at, LEFT));
}

#[test]
fn a_leader_that_reaches_its_followers_but_hears_nothing_is_replaced() {
    let (mut cluster, at) = SimCluster::idle();
    let deaf = cluster.nodes[at].id;
    cluster.streams.one_way_cuts.extend(cluster.nodes.iter().map(|node| (node.id, deaf)));
    cluster.rounds(3 * PROMISE_ROUNDS);
    assert!(cluster.has_successor(at, LEFT) && cluster.has_successor(at, RIGHT));
}

#[test]
fn a_node_whose_raft_thread_stalls_loses_its_ranges() {
    let (mut cluster, at) = SimCluster::idle();
    (0..PROMISE_ROUNDS / 2).for_each(|_| cluster.round_without(at));
    assert!(cluster.is_leased_at(at, LEFT), "a short stall costs no lease");
    (0..2 * PROMISE_ROUNDS).for_each(|_| cluster.round_without(at));
    assert!(cluster.has_successor(at, LEFT) && !cluster.is_leased_at(at, LEFT));
}

#[test]
fn a_lease_runs_out_while_a_split_is_not_applied() {
    let (mut cluster, at) = SimCluster::idle();
    let (plan, epoch) = (cluster.split_plan(5), cluster.epoch(LEFT));
    let _answer = cluster.propose_boundary(at, LEFT, epoch, BoundaryChange::Split(plan));
    cluster.rounds_without_applying(at, PROMISE_ROUNDS);
    assert!(!cluster.is_leased_at(at, LEFT) && cluster.is_leased_at(at, RIGHT));
    // The other nodes elect a leader of the new range.
    cluster.rounds_without_applying(at, 5 * PROMISE_ROUNDS);
    assert_eq!(cluster.leaders().len(), 3);
    cluster.until("the lease returns", |cluster| cluster.is_leased_at(at, LEFT));
}

/// The receiver of a MsgTimeoutNow may win an election in spite of the bindings.
#[test]
fn a_transfer_ends_the_lease_for_the_rest_of_the_term() {
    let (mut cluster, at) = SimCluster::idle();
    let to = cluster.handle((at + 1) % 3, LEFT).expect("the replica exists").replica_id();
    let (term, running) = (cluster.term(at), cluster.nodes[at].running.as_ref().expect("it runs"));
    running.store.input(LEFT, Input::TransferLeader { to });
    cluster.run_node(at, true).expect("no invariant is violated");
    let late = std::mem::take(&mut cluster.packets);
    cluster.rounds(2 * PROMISE_ROUNDS);
    assert!(cluster.term(at) == term && !cluster.is_leased_at(at, LEFT));
    cluster.packets = late;
    cluster.until("a successor", |cluster| cluster.has_successor(at, LEFT));
}

#[test]
fn sealed_followers_do_not_keep_their_leader_leased() {
    let (mut cluster, at) = SimCluster::idle();
    for other in [(at + 1) % 3, (at + 2) % 3] {
        let replica_id = cluster.handle(other, LEFT).expect("the replica exists").replica_id();
        let running = cluster.nodes[other].running.as_ref().expect("the node runs");
        running.store.recover(LEFT, RecoveryTask::Seal(vec![(LEFT, replica_id)]));
    }
    cluster.rounds(PROMISE_ROUNDS);
    assert!(!cluster.is_leased_at(at, LEFT) && cluster.is_leased_at(at, RIGHT));
}
