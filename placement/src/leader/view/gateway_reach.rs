//! Counts for each node the gateways that cannot call it, so that the planner gives leaderships to the nodes that most
//! gateways reach (`docs/internals/broken-links.md`).
//!
//! Invariants: only nodes whose heartbeats arrive are counted, so a node that is down is no broken link. The counts do
//! not depend on which nodes lead.

use super::{SUSPECT_AFTER, View};
use rangedb_proto::internal::v1::CallerReport;
use rangedb_types::{MonotonicTime, NodeId};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// After this time a node loses its leaderships. A gateway connects to a restarted node within a second, and reports it
/// within another one.
const LASTING_AFTER: Duration = Duration::from_millis(2500);
/// A count that has lasted is kept for this time after the link works again, in case it fails again.
const KEPT_AFTER_RETURN: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
struct Unreached {
    gateways: usize,
    /// Since when gateways have failed without a break; `None` while they succeed.
    since: Option<MonotonicTime>,
    kept_until: MonotonicTime,
}

#[derive(Debug, Default)]
pub(super) struct GatewayReach {
    nodes: HashMap<NodeId, Unreached>,
}

impl GatewayReach {
    pub(super) fn update(
        &mut self,
        live: &BTreeSet<NodeId>,
        reports: &[Arc<CallerReport>],
        now: MonotonicTime,
    ) {
        let counts = count_failures(live, reports);
        self.nodes.retain(|node_id, node| {
            node.since = node.since.filter(|_| counts.contains_key(node_id));
            node.since.is_some() || now < node.kept_until
        });
        for (node_id, gateways) in counts {
            let new = Unreached { gateways, since: None, kept_until: now };
            let node = self.nodes.entry(node_id).or_insert(new);
            node.gateways = gateways;
            if now.since(*node.since.get_or_insert(now)) >= LASTING_AFTER {
                node.kept_until = now + KEPT_AFTER_RETURN;
            }
        }
    }

    /// The number of gateways that cannot call the node, or could not a moment ago.
    pub(super) fn unreached_by(&self, node_id: NodeId) -> usize {
        self.nodes.get(&node_id).map_or(0, |node| node.gateways)
    }

    /// True if gateways fail now, and have done so for seconds.
    pub(super) fn has_lasted(&self, node_id: NodeId, now: MonotonicTime) -> bool {
        let since = self.nodes.get(&node_id).and_then(|node| node.since);
        since.is_some_and(|since| now.since(since) >= LASTING_AFTER)
    }
}

/// A gateway that reaches less than half of the nodes counts only if no gateway reaches more. Otherwise one broken
/// gateway would gather all leaders on a few nodes.
fn count_failures(
    live: &BTreeSet<NodeId>,
    reports: &[Arc<CallerReport>],
) -> BTreeMap<NodeId, usize> {
    let unreached = |report: &Arc<CallerReport>| -> BTreeSet<NodeId> {
        let node_ids = report.unreached_node_ids.iter().copied().map(NodeId);
        node_ids.filter(|node_id| live.contains(node_id)).collect()
    };
    let gateways = reports.iter().filter(|report| report.is_gateway).map(unreached);
    let (sound, broken): (Vec<_>, Vec<_>) = gateways.partition(|it| 2 * it.len() <= live.len());
    let mut counts = BTreeMap::new();
    for node_id in if sound.is_empty() { broken } else { sound }.into_iter().flatten() {
        *counts.entry(node_id).or_default() += 1;
    }
    counts
}

impl View {
    /// The nodes that lead ranges and that a gateway cannot call. Empty unless one of `all` gateways can call all such
    /// nodes, because only then would clients gain by leaving this one.
    pub fn unreached_leaders(
        &self,
        gateway: &CallerReport,
        all: &[Arc<CallerReport>],
        now: MonotonicTime,
    ) -> Vec<u64> {
        let leads = |node_id: &u64| {
            self.nodes.get(&NodeId(*node_id)).is_some_and(|node| {
                node.stats.leaders > 0 && now.since(node.last_heartbeat_at) < SUSPECT_AFTER
            })
        };
        if !all.iter().any(|it| it.is_gateway && !it.unreached_node_ids.iter().any(leads)) {
            return Vec::new();
        }
        gateway.unreached_node_ids.iter().copied().filter(leads).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gateways(unreached: &[&[u64]]) -> Vec<Arc<CallerReport>> {
        let gateway = |node_ids: &&[u64]| CallerReport {
            is_gateway: true,
            unreached_node_ids: node_ids.to_vec(),
            ..CallerReport::default()
        };
        unreached.iter().map(gateway).map(Arc::new).collect()
    }

    fn nodes(count: u64) -> BTreeSet<NodeId> {
        (1..=count).map(NodeId).collect()
    }

    #[test]
    fn nodes_that_are_down_and_broken_gateways_are_not_counted() {
        let counts = |unreached: &[&[u64]]| -> Vec<(u64, usize)> {
            let counts = count_failures(&nodes(5), &gateways(unreached));
            counts.into_iter().map(|(node_id, count)| (node_id.get(), count)).collect()
        };
        assert_eq!(counts(&[&[1, 9], &[1, 2], &[]]), [(1, 2), (2, 1)]);
        assert_eq!(counts(&[&[1, 2, 3], &[5]]), [(5, 1)]);
        assert_eq!(counts(&[&[1, 2, 3]]), [(1, 1), (2, 1), (3, 1)], "it is the only gateway");
    }

    #[test]
    fn only_a_failure_that_has_lasted_moves_leaders_and_is_remembered() {
        let (mut reach, node_id) = (GatewayReach::default(), NodeId(1));
        let mut after = |second: u64, unreached: &[u64]| {
            let now = MonotonicTime(Duration::from_secs(second));
            reach.update(&nodes(3), &gateways(&[unreached]), now);
            (reach.unreached_by(node_id), reach.has_lasted(node_id, now))
        };
        assert_eq!([after(0, &[1]), after(2, &[1])], [(1, false); 2]);
        assert_eq!(after(3, &[]), (0, false), "the node was only restarted");
        assert_eq!([after(4, &[1]), after(7, &[1])], [(1, false), (1, true)]);
        assert_eq!([after(8, &[]), after(16, &[])], [(1, false); 2]);
        assert_eq!(after(17, &[]), (0, false));
    }
}
