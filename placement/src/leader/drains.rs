//! Decides when a drain is finished. Pure.
//!
//! The cluster no longer needs a node once the range map has none of its replicas. A working node is also given the
//! time to delete them, but no drain depends on a broken one.

use super::view::NodeStats;
use rangedb_types::slow_disk::STALL_MAX;
use rangedb_types::{MonotonicTime, NodeId};
use std::time::Duration;

/// How long a drain waits for a node that deletes no replica, or sends no report.
const DELETION_WAIT_MAX: Duration = Duration::from_secs(30);

/// For each node that has left the range map: how many replicas it reports, and since when.
#[derive(Default)]
pub(super) struct Drains(Vec<(NodeId, Option<u64>, MonotonicTime)>);

impl Drains {
    /// Takes all draining nodes without a replica in the range map, each with its report if it is connected. Returns
    /// those that are drained.
    pub(super) fn finished(
        &mut self,
        nodes: impl Iterator<Item = (NodeId, Option<NodeStats>)>,
        now: MonotonicTime,
    ) -> Vec<NodeId> {
        let (before, mut drained) = (std::mem::take(&mut self.0), Vec::new());
        for (node_id, report) in nodes {
            let replicas = report.map(|stats| stats.replicas);
            let unchanged =
                before.iter().find(|(id, count, _)| (*id, *count) == (node_id, replicas));
            let since = unchanged.map_or(now, |(.., since)| *since);
            self.0.push((node_id, replicas, since));
            let is_hung = report.is_some_and(|stats| stats.disk_sync >= STALL_MAX);
            if replicas == Some(0) || is_hung || now.since(since) >= DELETION_WAIT_MAX {
                drained.push(node_id);
            }
        }
        drained
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_drained(drains: &mut Drains, report: Option<NodeStats>, second: u64) -> bool {
        let now = MonotonicTime(Duration::from_secs(second));
        !drains.finished([(NodeId(1), report)].into_iter(), now).is_empty()
    }

    fn with(replicas: u64) -> NodeStats {
        NodeStats { replicas, ..NodeStats::default() }
    }

    #[test]
    fn a_drain_waits_for_a_node_only_while_that_deletes_its_replicas() {
        let drains = &mut Drains::default();
        assert!(!is_drained(drains, Some(with(9)), 0) && !is_drained(drains, Some(with(5)), 29));
        assert!(!is_drained(drains, Some(with(5)), 58) && is_drained(drains, Some(with(5)), 59));
        assert!(!is_drained(drains, None, 60) && is_drained(drains, None, 90));
        assert!(is_drained(drains, Some(with(0)), 91));
        assert!(is_drained(drains, Some(NodeStats { disk_sync: STALL_MAX, ..with(3) }), 92));
    }
}
