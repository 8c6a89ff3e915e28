//! Detection of deadlocks between pessimistic transactions.
//!
//! Every node reports its wait-for edges to the node that leads the first range, which keeps the graph.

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
