//! Detection of deadlocks between pessimistic transactions.
//!
//! Every node reports its wait-for edges to the node that leads the first range, which keeps the graph.
//!
//! The queue of a lock is a vertex of its own: each waiter points at the queue, and the queue at the holder. So a new
//! holder changes two edges, however many transactions wait, and a cycle has no waiter that merely stands in line.

mod detector;
mod graph;
mod reporter;

pub use detector::Detector;
pub use graph::{Deadlock, EDGES_MAX, WaitForGraph};
pub use reporter::{DetectorClient, WaitForReporter};

use crate::execution::{LocalReplica, LocalReplicas};
use foldhash::quality::FixedState;
use rangedb_types::{ReplicaId, Span, Timestamp};
use std::hash::BuildHasher as _;
use std::sync::Arc;

/// The vertices of queues lie below this timestamp, in the first hours of 1970. So a queue is never the youngest of a
/// cycle, and the detector need not tell it from a transaction.
const QUEUES_END: u64 = 1 << 41;

/// Receives the edges of the wait-for graph.
pub trait WaitForEdges: Send + Sync {
    fn add(&self, waiter: Timestamp, holder: Timestamp);
    fn remove(&self, waiter: Timestamp, holder: Timestamp);
}

/// The vertex of the queue for a key. It differs between replicas, because a former leader may still report waiters
/// that hold the lock by now.
pub fn queue_vertex(replica: ReplicaId, key: &[u8]) -> Timestamp {
    Timestamp(FixedState::with_seed(replica.get()).hash_one(key) % QUEUES_END)
}

/// A cycle without its queues.
pub fn transactions_of(cycle: impl Iterator<Item = Timestamp>) -> Vec<Timestamp> {
    cycle.filter(|vertex| vertex.0 >= QUEUES_END).collect()
}

/// This node's replica of the first range.
fn first_range(replicas: &dyn LocalReplicas) -> Option<Arc<dyn LocalReplica>> {
    let first = replicas.overlapping(&Span { start: Vec::new(), end: vec![0] });
    first.first().and_then(|first| replicas.replica(first.range_id))
}
