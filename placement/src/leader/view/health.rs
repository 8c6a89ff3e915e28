//! Combines reports of several nodes: which nodes can be relied on, and which learners do not receive their data.

use super::broken_links::ArrivingCalls;
use super::learners::{FAILED_AFTER, LearnerContext};
use super::reachability::ContactReport;
use super::{ReportedRange, SUSPECT_AFTER, View};
use crate::state::{NodeRecord, NodeState, State};
use rangedb_planner::{Liveness, RangeView};
use rangedb_types::{MonotonicTime, NodeId, RangeId, ReplicaId};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a range's leadership stays with a new leader, unless its node is lost or drained. After elections, and
/// while leaders report one after the other, the leader counts are uneven only for a moment.
pub(super) const LEADER_COOLDOWN: Duration = Duration::from_secs(10);
/// Learners reported this soon after a leadership term began may have been complete before it.
const LEARNER_DISCOVERY: Duration = Duration::from_secs(10);

impl View {
    /// Compares what the live nodes and the gateways report about their connections.
    pub fn update_reachability(
        &mut self,
        state: &State,
        calls: &ArrivingCalls,
        now: MonotonicTime,
    ) {
        let mut live = BTreeMap::new();
        for node in state.present_nodes() {
            if self.nodes.get(&node.node_id).is_some_and(|it| it.is_live(now)) {
                live.insert(node.node_id, node.address.clone());
            }
        }
        let mut reports = Vec::new();
        for &from in live.keys() {
            for contact in &self.nodes[&from].peers {
                let (to, address) = (NodeId(contact.node_id), contact.address.clone());
                let failure = Some(contact.failure.clone()).filter(|failure| !failure.is_empty());
                // A failure to reach a dead node says nothing about the node that tried.
                if live.contains_key(&to) {
                    reports.push(ContactReport { from, to, address, failure });
                }
            }
        }
        self.gateway_reach.update(&live.keys().copied().collect(), &calls.reports, now);
        self.broken_links.update(&live, &reports, calls, now);
        if self.reachability.update(&live, &reports, now) {
            self.node_changes += 1;
            for node_id in live.keys() {
                if let Some(marked) =
                    self.reachability.unreachable(*node_id).filter(|it| it.since == now)
                {
                    let (address, reason) = (&live[node_id], &marked.reason);
                    tracing::warn!(%node_id, address, reason, "other nodes cannot reach a storage node; it gets no replicas");
                }
            }
        }
        self.reachability.retain(|node_id| {
            state.node(node_id).is_some_and(|node| node.state != NodeState::Removed)
        });
    }

    /// Finds learners that do not receive their data.
    pub fn update_learners(&mut self, dead_after: Duration, now: MonotonicTime) {
        let mut snapshots = BTreeMap::new();
        for (from, node) in &self.nodes {
            for attempt in &node.snapshots {
                // A former leader reports its failures for a while; they do not concern the present one.
                let range = self.ranges.get(&RangeId(attempt.range_id));
                if node.session.is_some() && range.is_some_and(|range| range.leader == Some(*from))
                {
                    snapshots.insert(ReplicaId(attempt.to_replica_id), attempt.failure.clone());
                }
            }
        }
        let is_new_term = now.since(self.since) < LEARNER_DISCOVERY;
        let failed_after = if is_new_term { dead_after.max(FAILED_AFTER) } else { FAILED_AFTER };
        let (nodes, reachability) = (&self.nodes, &self.reachability);
        let context = LearnerContext {
            snapshots: &snapshots,
            failed_after,
            is_unreachable: &|node_id| reachability.unreachable(node_id).is_some(),
            is_alive: &|node_id| {
                nodes
                    .get(&node_id)
                    .is_some_and(|node| now.since(node.last_heartbeat_at) < SUSPECT_AFTER)
            },
        };
        let ranges = self.with_learners.iter().filter_map(|range_id| self.ranges.get(range_id));
        self.learners.update(ranges, &context, now);
    }

    /// The liveness of a node by its heartbeats and by its reachability for other nodes.
    pub fn effective_liveness(
        &self,
        node_id: NodeId,
        now: MonotonicTime,
        dead_after: Duration,
    ) -> Liveness {
        let liveness = self.liveness(node_id, now, dead_after);
        let Some(marked) = self.reachability.unreachable(node_id) else { return liveness };
        // If most nodes are unreachable the network is at fault, and replicas could not be rebuilt elsewhere.
        let connected = self.nodes.values().filter(|node| node.session.is_some()).count();
        let is_lost =
            now.since(marked.since) >= dead_after && 2 * self.reachability.count() < connected;
        liveness.max(if is_lost { Liveness::Down } else { Liveness::Suspect })
    }

    /// The number of nodes that other nodes cannot reach.
    pub fn unreachable_count(&self) -> usize {
        self.reachability.count()
    }

    /// True if the node's heartbeats arrive, but other nodes cannot reach it.
    pub fn is_unreachable(&self, node_id: NodeId) -> bool {
        self.reachability.unreachable(node_id).is_some()
    }

    /// True if the node has connected to this leader.
    pub fn has_seen(&self, node_id: NodeId) -> bool {
        self.nodes.contains_key(&node_id)
    }

    /// False if the node has left its address: its stream has ended, or its heartbeats have stopped.
    pub fn may_use_its_address(&self, node_id: NodeId, now: MonotonicTime) -> bool {
        match self.nodes.get(&node_id) {
            Some(node) => node.is_live(now),
            // The node may not have found this leader yet.
            None => now.since(self.since) < SUSPECT_AFTER,
        }
    }

    /// The problem of a node and its consequence, as the end of a sentence that begins with the node; empty if it has
    /// none.
    pub fn problem(&self, node: &NodeRecord, now: MonotonicTime, dead_after: Duration) -> String {
        let lost = |since: Duration| match dead_after.saturating_sub(since).as_secs() {
            0 => "its replicas count as lost".to_owned(),
            left => format!("its replicas count as lost in {left} s (node_dead_after)"),
        };
        let node_id = node.node_id;
        if self.liveness(node_id, now, dead_after) != Liveness::Up {
            let last_heartbeat_at =
                self.nodes.get(&node_id).map_or(self.since, |node| node.last_heartbeat_at);
            let silence = now.since(last_heartbeat_at);
            return format!(
                "sent its last heartbeat {} s ago; {}",
                silence.as_secs(),
                lost(silence)
            );
        }
        let Some(marked) = self.reachability.unreachable(node_id) else { return String::new() };
        let (failed, tried, reason) = (marked.failed, marked.tried, &marked.reason);
        format!(
            "cannot be reached at {} by {failed} of {tried} other nodes ({reason}); correct its --advertise or the network between them; {}",
            node.address,
            lost(now.since(marked.since))
        )
    }

    /// Adds failed learners, avoided nodes and the leader's cooldown to the view of a range.
    pub(super) fn with_health(
        &self,
        mut range: RangeView,
        reported: &ReportedRange,
        now: MonotonicTime,
    ) -> RangeView {
        for replica in &range.descriptor.replicas {
            if let Some(why) = self.learners.failure(replica.replica_id) {
                range.failed_learners.insert(replica.replica_id, why.to_owned());
            }
        }
        let range_id = range.descriptor.range_id;
        for node_id in self.learners.retriable_nodes(range_id, now) {
            range.retriable_nodes.insert(node_id);
        }
        for (node_id, why) in self.learners.avoided_nodes(range_id) {
            range.avoided_nodes.insert(node_id, why.to_owned());
        }
        range.leader_cooldown =
            reported.leader_since.is_some_and(|at| now.since(at) < LEADER_COOLDOWN);
        range
    }
}
