//! Detection of deadlocks between pessimistic transactions.
//!
//! Owns: the wait-for graph (on the node that leads the first range), and the reports of this node's edges. Must not
//! know: intents, latches.

mod detector;
mod graph;
mod reporter;

pub use detector::Detector;
pub use graph::{Deadlock, EDGES_MAX, WaitForGraph};
pub use reporter::{DetectorClient, WaitForReporter};

use crate::execution::{LocalReplica, LocalReplicas};
use rangedb_types::Span;
use std::sync::Arc;

/// This node's replica of the first range.
fn first_range(replicas: &dyn LocalReplicas) -> Option<Arc<dyn LocalReplica>> {
    let first = replicas.overlapping(&Span { start: Vec::new(), end: vec![0] });
    first.first().and_then(|first| replicas.replica(first.range_id))
}
