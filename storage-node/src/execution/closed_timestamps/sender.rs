//! Closes a timestamp of every led range once a second, and sends it to the other replicas.
//!
//! A round visits only the ranges that have changed or could not be listed. For all others, raising the node's floor
//! closes the timestamp: no write can be at or below it, and the supports on which their leases rest have been renewed
//! since it was fetched.

use super::lists::{Closed, Lists};
use super::metrics::FollowerAges;
use crate::execution::TimestampSource;
use crate::execution::concurrent::run_concurrently;
use crate::execution::state::ExecutionStates;
use rangedb_host::fault_point;
use rangedb_multiraft::store::{Leadership, ReplicaChanges, ReplicaHandle, Store};
use rangedb_replica::support::{Support, SupportRound};
use rangedb_types::distance::ANSWER_TIMEOUT_MIN;
use rangedb_types::{NodeId, RangeId, Timestamp, invariant, planted};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};

/// Pause between two rounds. A closed timestamp is up to two rounds old when it is sent.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// A timestamp may wait for an earlier fetch, and each fetch for a quorum round.
const TIMESTAMP_TIMEOUT: Duration = ANSWER_TIMEOUT_MIN.saturating_mul(4);
/// Timeout for confirming all leaderships without a lease.
const TIMEOUT: Duration = ANSWER_TIMEOUT_MIN;
/// Maximum number of concurrent ReadIndex rounds for ranges without a lease.
const CONFIRMATIONS_MAX: usize = 32;

/// Closes timestamps of the ranges that this node leads.
pub struct ClosedTimestampSender {
    node_id: NodeId,
    store: Store,
    states: Arc<ExecutionStates>,
    timestamps: Arc<dyn TimestampSource>,
    changes: ReplicaChanges,
    /// The ranges that the next round must close individually even if they do not change, because they had writes in
    /// flight or no lasting lease.
    unsettled: HashSet<RangeId>,
    /// The lease promises of other nodes that were valid in the last round. The leases of all listed ranges rest on
    /// these promises.
    supports: Vec<(NodeId, Arc<Support>)>,
    lists: Lists,
}

/// A range without a lease, whose leadership a quorum must confirm.
struct Unconfirmed {
    handle: Arc<ReplicaHandle>,
    leadership: Leadership,
    closed: Closed,
}

impl ClosedTimestampSender {
    pub fn new(
        store: Store,
        states: Arc<ExecutionStates>,
        timestamps: Arc<dyn TimestampSource>,
        node_id: NodeId,
    ) -> Self {
        Self {
            node_id,
            changes: store.replica_changes(),
            store,
            states,
            timestamps,
            unsettled: HashSet::new(),
            supports: Vec::new(),
            lists: Lists::default(),
        }
    }

    pub async fn run(mut self) {
        let mut rounds = interval(ROUND_INTERVAL);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut before, mut ages) = (None, FollowerAges::new(&self.store));
        loop {
            rounds.tick().await;
            // No timestamp is closed while the oracle is unavailable.
            let Ok(now) = self.timestamps.get(Instant::now() + TIMESTAMP_TIMEOUT).await else {
                continue;
            };
            let support = self.store.support();
            // By then every lease that still holds has been renewed.
            let renewed_at = Instant::now() + support.options().lease_length();
            if let Some((version, since, at)) =
                before.replace((now, support.next_round(), renewed_at))
            {
                sleep_until(at).await;
                self.round(version, since).await;
            }
            ages.update(&self.store, now);
        }
    }

    /// Closes `version` in the ranges that this node leads, and tells the nodes of their replicas. `version` must have
    /// been fetched before the support round `since` began.
    async fn round(&mut self, version: Timestamp, since: SupportRound) {
        let visited = self.take_ranges_to_visit(version, since);
        visited.iter().for_each(|range_id| self.lists.unlist(*range_id));
        let mut epochs = HashMap::new();
        for (node_id, support) in &self.supports {
            epochs.insert(*node_id, support.epoch().0.get());
        }
        epochs.insert(self.node_id, 0);
        self.lists.set_nodes(&epochs);
        let mut unconfirmed = Vec::new();
        for range_id in visited {
            unconfirmed.extend(self.visit(range_id, version));
            tokio::task::consume_budget().await;
            fault_point!(task "inside a round of closed timestamps");
        }
        self.send(version);
        let confirmed = confirm(unconfirmed).await;
        if !confirmed.is_empty() {
            confirmed.iter().for_each(|closed| self.lists.close_once(closed));
            self.send(version);
        }
    }

    /// Makes the node refuse writes at or below `version`, and returns the ranges that this round must close one by
    /// one.
    ///
    /// The order matters: read the lease promises, raise the write floor, and then collect the changed ranges. So a
    /// listed range that is not returned had its lease when the promises were read, and its listed log index covers
    /// every write at or below `version`.
    fn take_ranges_to_visit(
        &mut self,
        version: Timestamp,
        since: SupportRound,
    ) -> HashSet<RangeId> {
        let mut visited = std::mem::take(&mut self.unsettled);
        let mut supports = self.store.supports_in_use();
        supports.retain(|(_, support)| support.covers(since));
        let before = std::mem::replace(&mut self.supports, supports);
        if !before.iter().all(|(_, support)| self.counts(support)) {
            visited.extend(self.lists.listed().map(|closed| closed.range.range_id));
        }
        visited.extend(self.states.write_floor.raise(version));
        visited.extend(self.changes.take());
        visited
    }

    fn counts(&self, support: &Arc<Support>) -> bool {
        self.supports.iter().any(|(_, valid)| Arc::ptr_eq(valid, support))
    }

    /// Closes `version` in one range. A range with a lease joins the list that later rounds close all at once. A range
    /// without one is returned, because a quorum must confirm its leader first.
    fn visit(&mut self, range_id: RangeId, version: Timestamp) -> Option<Unconfirmed> {
        let handle = self.store.replica(range_id)?;
        // A follower can be skipped: if it is elected, it is reported as changed and visited again.
        let leadership = handle.leadership()?;
        let term = leadership.term;
        if let Some(state) =
            self.states.get(range_id).filter(|it| it.replica_id == handle.replica_id())
        {
            let is_closed = state.timestamp_gate.close(term, version);
            if !is_closed || !state.timestamp_gate.settle() {
                self.unsettled.insert(range_id);
            }
            if !is_closed && !planted!("closed-over-write-in-flight") {
                return None;
            }
        }
        // The index is read after the timestamp was closed, so it includes every write at or below `version`.
        let closed = Closed { index: handle.applied_index(), range: handle.descriptor(), term };
        // The leadership is read again, because a change of bounds may have been applied meanwhile.
        if handle.lease().lasts_with(term, |it| self.counts(it))
            && handle.leadership() == Some(leadership)
        {
            self.lists.list(closed);
            return None;
        }
        self.unsettled.insert(range_id);
        Some(Unconfirmed { handle, leadership, closed })
    }

    fn send(&mut self, version: Timestamp) {
        invariant!(
            version <= self.states.write_floor.get(),
            "no write can get a timestamp that was sent as closed"
        );
        for (node_id, update) in self.lists.take_updates(version) {
            self.store.send_closed_timestamps(node_id, update);
        }
    }
}

/// Returns the ranges whose leadership a quorum confirms in time.
async fn confirm(unconfirmed: Vec<Unconfirmed>) -> Vec<Closed> {
    let ask = |it: Unconfirmed| async move {
        let is_confirmed = it.handle.read_index().await.is_ok();
        // Everything committed before the confirmation is applied by now, including a change of bounds.
        (is_confirmed && it.handle.leadership() == Some(it.leadership)).then_some(it.closed)
    };
    let mut confirmed = Vec::new();
    let add = |closed: Option<Closed>| confirmed.extend(closed);
    let _late = timeout(TIMEOUT, run_concurrently(unconfirmed, CONFIRMATIONS_MAX, ask, add)).await;
    confirmed
}
