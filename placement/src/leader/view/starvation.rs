//! Which nodes get too little processor time to lead ranges (`docs/internals/slow-disks.md`).

use super::View;
use rangedb_types::starvation::{ProcessorShare, STARVATION_KEPT, STARVED_AFTER};
use rangedb_types::{MonotonicTime, NodeId};

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Starvation {
    /// Since when the node has been starved beside the median node in every heartbeat.
    since: Option<MonotonicTime>,
    /// When that had last lasted for [`STARVED_AFTER`], and the node's share then.
    confirmed: Option<(MonotonicTime, ProcessorShare)>,
}

impl View {
    /// Compares the share that a node has just reported with those of all connected nodes.
    pub(super) fn compare_processor_share(&mut self, node_id: NodeId, now: MonotonicTime) {
        let share = self.stats(node_id).processor_share;
        let is_starved = share.is_scarce() && share.is_starved_beside(self.median_share());
        let kept = self.starved_share(node_id, now);
        let has_ended = kept.is_some_and(|kept| self.are_most_others_alike(node_id, kept));
        let Some(node) = self.nodes.get_mut(&node_id) else { return };
        let starvation = &mut node.starvation;
        if has_ended {
            starvation.confirmed = None;
        }
        starvation.since = is_starved.then_some(starvation.since.unwrap_or(now));
        if starvation.since.is_some_and(|since| now.since(since) >= STARVED_AFTER) {
            starvation.confirmed = Some((now, share));
        }
    }

    pub(super) fn is_starved(&self, node_id: NodeId, now: MonotonicTime) -> bool {
        self.starved_share(node_id, now).is_some()
    }

    /// The share for which a node counts as starved, whatever it reports now.
    fn starved_share(&self, node_id: NodeId, now: MonotonicTime) -> Option<ProcessorShare> {
        let (at, share) = self.nodes.get(&node_id)?.starvation.confirmed?;
        (now.since(at) < STARVATION_KEPT).then_some(share)
    }

    /// True if most other connected nodes are known not to get clearly more than `share`. An unknown share proves nothing:
    /// that node may be busy with the leaderships that it has taken over.
    fn are_most_others_alike(&self, node_id: NodeId, share: ProcessorShare) -> bool {
        let others = self.nodes.iter().filter(|(id, it)| **id != node_id && it.session.is_some());
        let shares: Vec<_> = others.map(|(_, node)| node.stats.processor_share).collect();
        let alike = shares.iter().filter(|other| other.0 > 0 && !share.is_starved_beside(**other));
        2 * alike.count() > shares.len()
    }

    /// Of two shares, the larger one is the median.
    fn median_share(&self) -> ProcessorShare {
        let connected = self.nodes.values().filter(|node| node.session.is_some());
        let mut shares: Vec<_> = connected.map(|node| node.stats.processor_share.0).collect();
        shares.sort_unstable();
        ProcessorShare(shares.get(shares.len() / 2).copied().unwrap_or_default())
    }
}
