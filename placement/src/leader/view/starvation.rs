//! Which nodes get too little processor time to lead ranges (`docs/internals/slow-disks.md`).

use super::View;
use rangedb_types::starvation::{ProcessorShare, STARVATION_KEPT, STARVED_AFTER};
use rangedb_types::{MonotonicTime, NodeId};

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Starvation {
    /// Since when the node has been starved beside the median node in every heartbeat.
    since: Option<MonotonicTime>,
    /// When that had last lasted for [`STARVED_AFTER`].
    confirmed_at: Option<MonotonicTime>,
}

impl View {
    /// Compares the share that a node has just reported with those of all connected nodes.
    pub(super) fn compare_processor_share(&mut self, node_id: NodeId, now: MonotonicTime) {
        let share = self.stats(node_id).processor_share;
        let is_starved = share.is_scarce() && share.is_starved_beside(self.median_share());
        let Some(node) = self.nodes.get_mut(&node_id) else { return };
        let starvation = &mut node.starvation;
        starvation.since = is_starved.then_some(starvation.since.unwrap_or(now));
        if starvation.since.is_some_and(|since| now.since(since) >= STARVED_AFTER) {
            starvation.confirmed_at = Some(now);
        }
    }

    pub(super) fn is_starved(&self, node_id: NodeId, now: MonotonicTime) -> bool {
        let confirmed_at = self.nodes.get(&node_id).and_then(|node| node.starvation.confirmed_at);
        confirmed_at.is_some_and(|at| now.since(at) < STARVATION_KEPT)
    }

    /// Of two shares, the larger one is the median.
    fn median_share(&self) -> ProcessorShare {
        let connected = self.nodes.values().filter(|node| node.session.is_some());
        let mut shares: Vec<_> = connected.map(|node| node.stats.processor_share.0).collect();
        shares.sort_unstable();
        ProcessorShare(shares.get(shares.len() / 2).copied().unwrap_or_default())
    }
}
