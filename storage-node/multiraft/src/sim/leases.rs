//! Leases on whole nodes: whether readers can rely on a lease while another replica is elected.

use super::SimCluster;
use super::regressions::LEFT;
use crate::store::handle::ReplicaHandle;
use crate::transport::Inbound;
use rangedb_replica::command::BoundaryChange;
use rangedb_replica::membership::ReplicaChangeKind;
use rangedb_types::{Epoch, RangeDescriptor, ReplicaId};
use std::time::Duration;

/// Rounds of 50 ms, more than enough for the other nodes to elect a leader.
const ROUNDS: u32 = 200;

pub(super) fn is_leased(handle: &ReplicaHandle) -> bool {
    handle.leadership().is_some_and(|leadership| handle.lease_holds(leadership.term))
}

impl SimCluster {
    /// Waits until the left range has a leader with a lease, and returns its node.
    pub(super) fn until_leased(&mut self) -> usize {
        let leased =
            |cluster: &Self| cluster.leader(LEFT).is_some_and(|(_, handle)| is_leased(&handle));
        self.until("a lease", leased);
        self.leader(LEFT).expect("it has a leader").0
    }

    /// A round in which one machine is suspended. Its clock continues if `clock_continues`.
    fn round_without_machine(&mut self, at: usize, clock_continues: bool) -> super::Result {
        let round = Duration::from_millis(50);
        for (other, node) in self.nodes.iter_mut().enumerate() {
            if other != at {
                node.clock.advance(round);
                node.tick_if_due();
            } else if clock_continues {
                node.clock.advance(round);
            }
        }
        let suspended = self.nodes[at].id;
        for packet in std::mem::take(&mut self.packets) {
            if packet.to != suspended {
                self.deliver(packet);
            }
        }
        self.deliver_all_frames(Some(suspended));
        (0..self.nodes.len())
            .filter(|other| *other != at)
            .try_for_each(|it| self.run_node(it, true))
    }
}

/// Suspends the leader's machine until another node leads. Returns the violated invariant, if any.
fn suspend_the_leader(clock_continues: bool) -> Option<&'static str> {
    let mut cluster = SimCluster::healthy();
    let at = cluster.until_leased();
    for _ in 0..ROUNDS {
        if let Err(violation) = cluster.round_without_machine(at, clock_continues) {
            return Some(violation.invariant);
        }
        let others = (0..cluster.nodes.len()).filter(|other| *other != at);
        let mut handles = others.filter_map(|other| cluster.handle(other, LEFT));
        if handles.any(|handle| is_leased(&handle)) {
            return None;
        }
    }
    panic!("no other replica is elected");
}

#[test]
fn a_machine_that_was_suspended_does_not_use_its_lease() {
    assert_eq!(suspend_the_leader(false), Some("one lease per key"), "the clock stood still");
    assert_eq!(suspend_the_leader(true), None);
}

/// The Raft thread may be writing the log while another node already leads the right range; a read that arrived before
/// the split would not notice that.
#[test]
fn leadership_is_withdrawn_before_the_raft_thread_handles_changed_bounds() {
    let mut cluster = SimCluster::healthy();
    let at = cluster.until_leased();
    let (plan, epoch) = (cluster.split_plan(5), cluster.epoch(LEFT));
    let left = cluster.handle(at, LEFT).expect("the replica exists");
    cluster.propose_boundary(at, LEFT, epoch, BoundaryChange::Split(plan));
    for _ in 0..ROUNDS {
        cluster.rounds_without_applying(at, 1);
        let store = &mut cluster.nodes[at].running.as_mut().expect("the node runs").store;
        store.run_apply_thread(0, 64).expect("the store works");
        if left.descriptor().epoch != epoch {
            break;
        }
    }
    assert_ne!(left.descriptor().epoch, epoch, "the split is applied");
    assert_eq!(left.leadership(), None);
    cluster.until("the new leadership", |_| left.leadership().is_some());
    assert_ne!(left.leadership().map(|leadership| leadership.epoch), Some(epoch));
}

/// Regression: a leader that was disconnected learned of its removal in its old term, and a confirmed read that had
/// waited for a thread read an empty range.
#[test]
fn a_removed_leader_steps_down_before_its_data_is_deleted() {
    let mut cluster = SimCluster::healthy();
    let at = cluster.until_leased();
    let left = cluster.handle(at, LEFT).expect("the replica exists");
    let range = (*left.descriptor()).clone();
    let mut replicas = range.replicas.clone();
    replicas.retain(|member| member.replica_id != left.replica_id());
    let epoch = Epoch { conf_version: range.epoch.conf_version + 1, ..range.epoch };
    let newer = RangeDescriptor { epoch, replicas: replicas.clone(), ..range.clone() };
    let store = &mut cluster.nodes[at].running.as_mut().expect("the node runs").store;
    store.deliver(Inbound {
        from_node: replicas[0].node_id,
        range_id: LEFT,
        from_replica: replicas[0].replica_id,
        to_replica: left.replica_id(),
        epoch,
        span: range.span.clone(),
        message: None,
        support_epoch: None,
        removal_proof: Some(newer.clone()),
    });
    store.run_raft_thread(0, 64).expect("the store works");
    assert!(left.leadership().is_some(), "the report of one node is not sufficient");
    assert_eq!(store.take_removal_candidates().len(), 1);
    store.confirm_removal(LEFT, newer);
    // The apply thread, which deletes the data, has not run yet.
    store.run_raft_thread(0, 64).expect("the store works");
    assert_eq!(left.leadership(), None);
}

/// A sole voter needs no other vote: it leads as soon as it has applied the change that made it the only one, and the
/// old leader may apply that change later.
#[test]
fn a_leader_that_gives_up_its_vote_has_no_lease() {
    let mut cluster = SimCluster::healthy();
    let at = cluster.until_leased();
    let next = (at + 1) % cluster.nodes.len();
    let stays: ReplicaId = cluster.handle(next, LEFT).expect("the replica exists").replica_id();
    let range = cluster.handle(at, LEFT).expect("the replica exists").descriptor();
    let leaving = range.replicas.iter().filter(|member| member.replica_id != stays);
    let changes = leaving.map(|member| (ReplicaChangeKind::Demote, *member)).collect();
    cluster.change(at, LEFT, range.epoch, changes, false);
    cluster.until("the joint configuration", |cluster| {
        (0..cluster.nodes.len())
            .all(|at| cluster.handle(at, LEFT).is_some_and(|handle| handle.descriptor().is_joint()))
    });
    assert_eq!(cluster.until_leased(), at);
    let epoch = cluster.epoch(LEFT);
    cluster.change(at, LEFT, epoch, Vec::new(), true);
    for _ in 0..ROUNDS {
        // Checks the invariants as well.
        cluster.rounds_without_applying(at, 1);
        if cluster.handle(next, LEFT).is_some_and(|handle| is_leased(&handle)) {
            return;
        }
    }
    panic!("the only voter does not lead");
}
