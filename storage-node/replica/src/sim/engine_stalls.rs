//! The engine of a replica stalls: the memory for waiting entries stays limited, and all entries are applied in the
//! end.

use super::{Cluster, Input, write_of};
use crate::ApplyBudget;
use crate::core::UNAPPLIED_BYTES_MAX;
use crate::error::ProposeError;
use crate::proposals::WriteProposal;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const BUDGET: u64 = 4 << 10;
const WRITES: u64 = 500;

impl Cluster {
    pub(super) fn propose_large(&mut self, id: u64, value: u64, bytes: usize) {
        let results = Arc::clone(&self.results);
        let reply = Box::new(move |result| results.lock().push((value, result)));
        let mut command = write_of(value);
        command.mutations[0].key = vec![b'k'; bytes].into();
        let term = self.replica(id).term();
        let on_commit = Some(self.commit_reply(value));
        let write = WriteProposal {
            term,
            epoch_version: 1,
            command,
            size_bytes: bytes,
            reply,
            on_commit,
            sequence: None,
        };
        self.step(id, Input::Propose(write));
        self.deliver_all();
    }

    /// Ends the stall of a node's engine.
    pub(super) fn resume(&mut self, id: u64) {
        let now = self.now;
        let node = self.nodes.get_mut(&id).expect("a node of the cluster");
        let waiting = node.stalled.take().expect("it stalls");
        Self::apply(node, waiting, now);
        self.deliver_all();
    }
}

/// Regression test: all committed entries waited in memory.
#[test]
fn a_follower_whose_engine_stalls_keeps_little_in_memory_and_catches_up() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let follower = 1 + leader % 3;
    let budget = ApplyBudget::new(BUDGET);
    let node = cluster.nodes.get_mut(&follower).expect("a node of the cluster");
    node.replica = node.replica.take().map(|replica| replica.with_apply_budget(budget.clone()));
    node.stalled = Some(Vec::new());
    for value in 1..=WRITES {
        cluster.propose_large(leader, value, 100);
        assert!(budget.used_bytes() <= BUDGET, "{} bytes wait", budget.used_bytes());
    }
    let node = &cluster.nodes[&follower];
    let waiting = node.stalled.as_ref().map_or(0, Vec::len);
    assert!((1..60).contains(&waiting) && node.applied.is_empty(), "{waiting} entries wait");
    assert!(cluster.replica(follower).has_deferred_entries());
    cluster.resume(follower);
    // The last commit index arrives with the next heartbeat.
    for _ in 0..5 {
        cluster.tick();
        cluster.deliver_all();
    }
    assert!(cluster.nodes[&follower].applied.iter().copied().eq(1..=WRITES));
    assert_eq!(budget.used_bytes(), 0);
}

/// Regression test: the replica never released its part of the budget.
#[test]
fn a_replica_that_waits_for_a_snapshot_releases_its_apply_budget() {
    let mut cluster = Cluster::voters(3);
    cluster.snapshots.may_be_requested.store(true, Ordering::Relaxed);
    let leader = cluster.elect();
    let follower = 1 + leader % 3;
    let budget = ApplyBudget::new(BUDGET);
    let node = cluster.nodes.get_mut(&follower).expect("a node of the cluster");
    node.replica = node.replica.take().map(|replica| replica.with_apply_budget(budget.clone()));
    node.stalled = Some(Vec::new());
    for value in 1..=10 {
        cluster.propose_large(leader, value, 100);
    }
    assert!(budget.used_bytes() > 0);
    cluster.replica(follower).request_snapshot();
    for value in 11..=20 {
        cluster.propose_large(leader, value, 100);
        assert_eq!(budget.used_bytes(), 0);
    }
}

/// Regression test: the log grew as long as the engine stalled.
#[test]
fn a_follower_that_is_far_behind_with_applying_ignores_appends() {
    const BYTES: usize = 4 << 20;
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let follower = 1 + leader % 3;
    cluster.nodes.get_mut(&follower).expect("a node of the cluster").stalled = Some(Vec::new());
    let writes = 2 * UNAPPLIED_BYTES_MAX / BYTES as u64;
    for value in 1..=writes {
        cluster.propose_large(leader, value, BYTES);
    }
    let answered = cluster.results.lock().iter().filter(|(_, result)| result.is_ok()).count();
    assert_eq!(answered as u64, writes, "the others are a majority");
    let (has, all) = (cluster.replica(follower).last_index(), cluster.replica(leader).last_index());
    assert!(has < all - writes / 4, "it accepted {has} of {all}");
    cluster.resume(follower);
    for _ in 0..20 {
        cluster.tick();
        cluster.deliver_all();
    }
    assert_eq!(cluster.replica(follower).last_index(), all);
    assert_eq!(cluster.nodes[&follower].applied.len() as u64, writes);
}

#[test]
fn a_leader_whose_engine_stalls_refuses_writes() {
    const BYTES: usize = 4 << 20;
    let mut cluster = Cluster::voters(1);
    let leader = cluster.elect();
    cluster.nodes.get_mut(&leader).expect("a node of the cluster").stalled = Some(Vec::new());
    for value in 1..=2 * UNAPPLIED_BYTES_MAX / BYTES as u64 {
        cluster.propose_large(leader, value, BYTES);
    }
    let refused =
        |(_, result): &(u64, Result<(), ProposeError>)| *result == Err(ProposeError::Overloaded);
    assert!(cluster.results.lock().iter().any(refused));
    cluster.resume(leader);
    cluster.results.lock().clear();
    cluster.propose_large(leader, 1000, 10);
    assert_eq!(cluster.results.lock().pop(), Some((1000, Ok(()))));
}
