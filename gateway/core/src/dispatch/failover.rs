//! Finds the new leaders of ranges whose requests wait for a silent node.
//!
//! The other replicas of each such range are asked for one key; the answer names the leader. A request is given up only
//! when another node leads its range, so a node that is merely slow loses none. It then ends as if its attempt had
//! timed out: a write may have been applied, and is repeated as a retry with the same request id.

use super::{AttemptResult, Dispatcher, Execution, Operation, interpret};
use crate::admission::Priority;
use crate::nodes::Connection;
use crate::routing::Route;
use crate::unordered::unordered;
use futures::StreamExt as _;
use rangedb_host::{Tasks, poll_pause};
use rangedb_service::traces::TraceSpan;
use rangedb_types::distance::ANSWER_TIMEOUT_MIN;
use rangedb_types::key::next_key;
use rangedb_types::{NodeId, RangeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two rounds of probes.
const INTERVAL: Duration = Duration::from_millis(40);
/// The further pause while no node can become silent in it. Shorter than the wait after which a node counts as silent.
const QUIET_PAUSE: Duration = Duration::from_millis(400);
const PROBE_TIMEOUT: Duration = ANSWER_TIMEOUT_MIN;
/// Ranges of one connection that are probed at the same time.
const CONCURRENT_MAX: usize = 256;

impl Dispatcher {
    pub fn start_failover(self: Arc<Self>, tasks: &Tasks) {
        tasks.every(INTERVAL, move || Arc::clone(&self).fail_over_silent_nodes());
    }

    async fn fail_over_silent_nodes(self: Arc<Self>) {
        let all = self.nodes.connections();
        let rounds = all.iter().map(|(node, connection)| self.fail_over(*node, connection));
        unordered(rounds, usize::MAX).collect::<()>().await;
        let next_round = Instant::now() + QUIET_PAUSE + INTERVAL;
        if self.nodes.connections().iter().all(|(_, it)| it.is_answering(next_round)) {
            poll_pause(QUIET_PAUSE).await;
        }
    }

    async fn fail_over(&self, node: NodeId, connection: &Connection) {
        let ranges = connection.ranges_in_silence(Instant::now());
        let probes = ranges.into_iter().map(|range_id| async move {
            self.has_other_leader(range_id, node).await.then_some(range_id)
        });
        let mut found = unordered(probes, CONCURRENT_MAX).ready_chunks(CONCURRENT_MAX);
        while let Some(ranges) = found.next().await {
            let moved: BTreeSet<RangeId> = ranges.into_iter().flatten().collect();
            if !moved.is_empty() {
                connection.give_up(&moved, Instant::now());
            }
        }
    }

    /// True if the next attempt for the keys of this range would not go to the silent node.
    pub(crate) async fn has_other_leader(&self, range_id: RangeId, silent: NodeId) -> bool {
        let has_moved = || {
            let route = self.routes.cached_range(range_id);
            route.is_none_or(|route| route.leader().is_some_and(|leader| leader != silent))
        };
        let Some(route) = self.routes.cached_range(range_id).filter(|_| !has_moved()) else {
            return true;
        };
        let others = route.descriptor.replicas.iter().filter(|replica| replica.node_id != silent);
        let mut probes = unordered(others.map(|it| self.probe(&route, it.node_id)), usize::MAX);
        while probes.next().await.is_some() {
            if has_moved() {
                return true;
            }
        }
        false
    }

    /// Sends a small read to one replica, and updates the route's leader from the answer.
    async fn probe(&self, route: &Arc<Route>, node: NodeId) {
        // A key that is hardly ever written, so the read waits for no write.
        let operation = Operation::get(vec![next_key(&route.descriptor.span.start).into()]);
        let now = Instant::now();
        let mut execution = Execution::new(now, now + PROBE_TIMEOUT, false);
        (execution.priority, execution.answer_bytes_max) = (Priority::System, 1);
        let span = TraceSpan::client("probe");
        let Ok(outcome) = self.send(&operation, (route, node), &execution, &span, None).await
        else {
            return;
        };
        let result = interpret(&self.routes, route, node, &operation, outcome);
        if matches!(result, AttemptResult::AnswerTooLarge(_) | AttemptResult::KeyLocked(_)) {
            route.set_leader(node);
        }
    }
}
