//! Detects nodes that other nodes cannot reach. A node with a wrong advertised address, or behind a firewall, can
//! reach placement, but could not hold replicas.
//!
//! Invariants: a node is marked after more than half of the live nodes that tried to reach it have failed for a while;
//! it is cleared after they have succeeded for longer. A new address clears it at once. Reports of a node that reaches
//! no other node count only where there are no other reports.

use rangedb_types::{MonotonicTime, NodeId};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

/// How long a majority must fail. Longer than a node may be frozen or disconnected for a moment.
pub const UNREACHABLE_AFTER: Duration = Duration::from_secs(8);
/// How long a majority must succeed again.
pub const REACHABLE_AFTER: Duration = Duration::from_secs(15);

/// A live node's result of connecting to another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContactReport {
    pub from: NodeId,
    pub to: NodeId,
    /// The address that was used.
    pub address: String,
    /// `None` if the node was reached.
    pub failure: Option<String>,
}

/// A node that its peers cannot reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreachable {
    pub since: MonotonicTime,
    /// How many of the nodes that tried have failed.
    pub failed: usize,
    pub tried: usize,
    /// The failure that one of them reported.
    pub reason: String,
}

#[derive(Debug)]
struct NodeReachability {
    address: String,
    marked: Option<Unreachable>,
    /// Since when the majority has reported the opposite of `marked`.
    opposite_since: Option<MonotonicTime>,
}

/// The nodes that are marked as unreachable, or about to be marked or cleared.
#[derive(Debug, Default)]
pub struct Reachability {
    nodes: HashMap<NodeId, NodeReachability>,
}

impl Reachability {
    /// Applies the present reports of the live nodes. `nodes` holds the nodes with an open stream and their advertised
    /// addresses. True if a node was marked or cleared.
    pub fn update(
        &mut self,
        nodes: &BTreeMap<NodeId, String>,
        reports: &[ContactReport],
        now: MonotonicTime,
    ) -> bool {
        let mut connected = BTreeSet::new();
        for report in reports {
            if report.failure.is_none() {
                connected.insert(report.from);
            }
        }
        let mut changed = false;
        for (node_id, address) in nodes {
            let is_on_node = |it: &&ContactReport| it.to == *node_id && it.address == *address;
            let mut counted: Vec<&ContactReport> = reports.iter().filter(is_on_node).collect();
            if counted.iter().any(|report| connected.contains(&report.from)) {
                counted.retain(|report| connected.contains(&report.from));
            }
            changed |= self.update_node(*node_id, address, &counted, now);
        }
        changed
    }

    fn update_node(
        &mut self,
        node_id: NodeId,
        address: &str,
        reports: &[&ContactReport],
        now: MonotonicTime,
    ) -> bool {
        let failures: Vec<&String> = reports.iter().filter_map(|it| it.failure.as_ref()).collect();
        let (tried, failed) = (reports.len(), failures.len());
        let is_failing = 2 * failed > tried;
        let known = self.nodes.get(&node_id);
        let mut changed = false;
        if known.is_some_and(|known| known.address != address) {
            changed = self.nodes.remove(&node_id).is_some_and(|known| known.marked.is_some());
        }
        if tried == 0 || (!is_failing && !self.nodes.contains_key(&node_id)) {
            return changed;
        }
        let entry = self.nodes.entry(node_id).or_insert_with(|| NodeReachability {
            address: address.to_owned(),
            marked: None,
            opposite_since: None,
        });
        if is_failing == entry.marked.is_some() {
            entry.opposite_since = None;
            if let Some(marked) = &mut entry.marked {
                (marked.tried, marked.failed) = (tried, failed);
            } else {
                self.nodes.remove(&node_id);
            }
            return changed;
        }
        let opposite_since = *entry.opposite_since.get_or_insert(now);
        let required = if is_failing { UNREACHABLE_AFTER } else { REACHABLE_AFTER };
        if now.since(opposite_since) < required {
            return changed;
        }
        entry.opposite_since = None;
        if is_failing {
            let reason = failures.first().map(|reason| (*reason).clone()).unwrap_or_default();
            entry.marked = Some(Unreachable { since: now, failed, tried, reason });
        } else {
            self.nodes.remove(&node_id);
        }
        true
    }

    /// The failures of a node that is marked as unreachable.
    pub fn unreachable(&self, node_id: NodeId) -> Option<&Unreachable> {
        self.nodes.get(&node_id)?.marked.as_ref()
    }

    /// The number of marked nodes.
    pub fn count(&self) -> usize {
        self.nodes.values().filter(|entry| entry.marked.is_some()).count()
    }

    /// Removes nodes that have left the cluster.
    pub fn retain(&mut self, is_known: impl Fn(NodeId) -> bool) {
        self.nodes.retain(|node_id, _| is_known(*node_id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_secs(seconds))
    }

    fn nodes(count: u64) -> BTreeMap<NodeId, String> {
        (1..=count).map(|id| (NodeId(id), format!("h{id}:1"))).collect()
    }

    /// Reports of every node about every other one; `fails` selects the connections that fail.
    fn reports(count: u64, fails: impl Fn(u64, u64) -> bool) -> Vec<ContactReport> {
        let pairs = (1..=count).flat_map(|from| (1..=count).map(move |to| (from, to)));
        let others = pairs.filter(|(from, to)| from != to);
        let report = |(from, to)| ContactReport {
            from: NodeId(from),
            to: NodeId(to),
            address: format!("h{to}:1"),
            failure: fails(from, to).then(|| "connection refused".to_owned()),
        };
        others.map(report).collect()
    }

    fn marked(reachability: &Reachability) -> Vec<u64> {
        (1..=9).filter(|id| reachability.unreachable(NodeId(*id)).is_some()).collect()
    }

    /// The nodes that are marked after the same reports have arrived for a long time.
    fn marked_eventually(count: u64, fails: impl Fn(u64, u64) -> bool) -> Vec<u64> {
        let (mut reachability, reports) = (Reachability::default(), reports(count, fails));
        for second in 0..=20 {
            reachability.update(&nodes(count), &reports, at(second));
        }
        marked(&reachability)
    }

    #[test]
    fn a_node_is_unreachable_if_most_nodes_report_it() {
        assert_eq!(marked_eventually(4, |_, to| to == 4), [4]);
        assert_eq!(
            marked_eventually(2, |_, to| to == 2),
            [2],
            "one is enough if it is the only one"
        );
        assert!(marked_eventually(5, |from, to| to == 5 && from <= 2).is_empty(), "half of them");
    }

    #[test]
    fn one_broken_reporter_does_not_mark_all_other_nodes() {
        for count in 3..=5 {
            assert!(marked_eventually(count, |from, _| from == 1).is_empty(), "{count} nodes");
        }
        // With one more node dead, only two nodes report about each third one.
        let mut reachability = Reachability::default();
        let reports: Vec<ContactReport> = reports(4, |from, _| from == 1)
            .into_iter()
            .filter(|report| report.from != NodeId(4) && report.to != NodeId(4))
            .collect();
        for second in 0..=20 {
            reachability.update(&nodes(3), &reports, at(second));
        }
        assert!(marked(&reachability).is_empty());
    }

    #[test]
    fn nodes_that_nobody_reaches_are_all_marked() {
        assert_eq!(marked_eventually(3, |_, _| true), [1, 2, 3]);
    }

    #[test]
    fn a_node_is_marked_and_cleared_after_a_delay() {
        let (mut reachability, nodes) = (Reachability::default(), nodes(3));
        let (bad, good) = (reports(3, |_, to| to == 3), reports(3, |_, _| false));
        assert!(
            !reachability.update(&nodes, &bad, at(0)) && !reachability.update(&nodes, &bad, at(7))
        );
        assert!(!reachability.update(&nodes, &good, at(8)), "the failure was short");
        assert!(
            !reachability.update(&nodes, &bad, at(9)) && !reachability.update(&nodes, &bad, at(16))
        );
        assert!(reachability.update(&nodes, &bad, at(17)));
        let why = reachability.unreachable(NodeId(3)).unwrap();
        assert_eq!((why.failed, why.tried, &*why.reason), (2, 2, "connection refused"));
        assert!(
            !reachability.update(&nodes, &good, at(18))
                && !reachability.update(&nodes, &good, at(32))
        );
        assert_eq!(marked(&reachability), [3], "not yet");
        assert!(reachability.update(&nodes, &good, at(33)) && marked(&reachability).is_empty());
    }

    #[test]
    fn a_corrected_address_counts_at_once_and_missing_reports_change_nothing() {
        let (mut reachability, mut nodes) = (Reachability::default(), nodes(3));
        let bad = reports(3, |_, to| to == 3);
        for second in 0..=8 {
            reachability.update(&nodes, &bad, at(second));
        }
        assert!(!reachability.update(&nodes, &[], at(100)));
        assert_eq!(marked(&reachability), [3], "no report says otherwise");
        nodes.insert(NodeId(3), "elsewhere:1".to_owned());
        assert!(
            reachability.update(&nodes, &bad, at(101)),
            "the reports are about the old address"
        );
        assert!(marked(&reachability).is_empty());
    }
}
