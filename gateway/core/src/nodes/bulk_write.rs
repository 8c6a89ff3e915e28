//! Delays a batch of an import, a restore, a rewind or a link's copy while a node with a replica of its keys has a
//! write backlog (`docs/internals/overload.md`).
//!
//! Invariant: the wait is limited and never fails. It precedes the first request, so the batch holds no latch or intent.

use super::Nodes;
use crate::metrics;
use crate::routing::Routes;
use bytes::Bytes;
use rangedb_service::budget::halfway;
use rangedb_types::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// What an engine stores for a key besides the key and its value.
const KEY_OVERHEAD_BYTES: usize = 64;
/// A waiting batch notices a higher rate within this time.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A client's batch below this size counts as an ordinary write, and is not paced.
const CALL_BYTES_MIN: usize = 128 << 10;
const CALL_WAIT_MAX: Duration = Duration::from_secs(10);

/// The bytes that a batch adds to each node.
#[derive(Debug, Default)]
pub struct BulkWrite {
    bytes: usize,
    by_node: BTreeMap<NodeId, u64>,
}

impl BulkWrite {
    /// Sums the bytes for each node from sorted keys and the sizes of their writes. Counting stops at the first key
    /// without a cached route. Writing the batch fetches that route, so the next batch finds it.
    pub fn new<'a>(routes: &Routes, writes: impl Iterator<Item = (&'a Bytes, usize)>) -> Self {
        let (mut batch, mut writes) = (Self::default(), writes.peekable());
        while let Some((first, size)) = writes.next() {
            let Some(route) = routes.cached_at(first) else { break };
            let (range, mut bytes) = (&route.descriptor, size + KEY_OVERHEAD_BYTES);
            while let Some((_, size)) = writes.next_if(|it| range.span.contains(it.0)) {
                bytes += size + KEY_OVERHEAD_BYTES;
            }
            batch.add(range.replicas.iter().map(|it| it.node_id), bytes);
        }
        batch
    }

    pub(super) fn add(&mut self, nodes: impl IntoIterator<Item = NodeId>, bytes: usize) {
        self.bytes += bytes;
        for node_id in nodes {
            *self.by_node.entry(node_id).or_default() += bytes as u64;
        }
    }

    /// Waits until the batch fits into the bulk write rate of every node that will store its keys, but at most for
    /// `wait_max`.
    pub async fn pace(self, nodes: &Nodes, wait_max: Duration) {
        let mut now = Instant::now();
        let end = now + wait_max;
        for (node_id, bytes) in self.by_node {
            let Some(node) = nodes.get(node_id) else { continue };
            // All connections to a node receive the same backlog reports, so the pacer of the first one serves for the
            // node.
            let Some(connection) = node.connections.first() else { continue };
            while let Err(wait) = connection.try_admit_bulk(bytes, now)
                && now < end
            {
                sleep_until(end.min(now + wait.min(RECHECK_INTERVAL))).await;
                metrics::BULK_WAIT.inc_by(now.elapsed().as_secs_f64());
                now = Instant::now();
            }
        }
    }

    /// As [`Self::pace`], for the batch of a client. Waits for at most half of the time until the deadline, to leave
    /// the rest for the write.
    pub async fn pace_call(self, nodes: &Nodes, deadline: Instant) {
        if self.bytes >= CALL_BYTES_MIN {
            self.pace(nodes, CALL_WAIT_MAX.min(halfway(deadline) - Instant::now())).await;
        }
    }
}
