//! Closes a timestamp of every led range once a second and sends it to the other replicas.

use super::metrics;
use super::peers::Peers;
use crate::execution::TimestampSource;
use crate::execution::state::ExecutionStates;
use futures::future::join_all;
use futures::stream;
use futures::{FutureExt as _, StreamExt as _};
use rangedb_multiraft::store::closed_timestamps::ClosedTimestamp;
use rangedb_multiraft::store::{ReplicaHandle, Store};
use rangedb_multiraft::transport::{AddressBook, NodeIdentity};
use rangedb_proto::internal::v1::{ClosedRange, ClosedTimestamps};
use rangedb_replica::Quiescence;
use rangedb_types::{MonotonicTime, NodeId, RangeId, ReplicaRole, Timestamp};
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;

/// Pause between two rounds. A closed timestamp is up to two rounds old when it is sent.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for fetching a timestamp, and for confirming a leadership by a quorum.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Leaderships that are confirmed by a quorum at the same time.
const CONFIRMATIONS_MAX: usize = 32;

/// Closes timestamps of the ranges that this node leads.
pub struct ClosedTimestampSender {
    store: Store,
    states: Arc<ExecutionStates>,
    timestamps: Arc<dyn TimestampSource>,
    peers: Peers,
}

/// A timestamp, and a local time by which it had been allocated.
#[derive(Clone, Copy)]
struct FetchedTimestamp {
    version: Timestamp,
    at: MonotonicTime,
}

/// What shows that this replica led the range after the timestamp was fetched.
enum LeadershipConfirmation {
    Lease,
    Quiescent(Quiescence),
    /// Nothing yet: a quorum must confirm it.
    None,
}

/// A quiescent range whose followers were asked in this round.
struct QuiescentRange {
    handle: Arc<ReplicaHandle>,
    index: u64,
    /// The answers that a majority still lacks.
    missing: usize,
    /// The leader and one follower are a majority.
    is_pair: bool,
}

impl ClosedTimestampSender {
    #[must_use]
    pub fn new(
        store: Store,
        states: Arc<ExecutionStates>,
        timestamps: Arc<dyn TimestampSource>,
        identity: NodeIdentity,
        addresses: Arc<AddressBook>,
    ) -> Self {
        metrics::register();
        Self { store, states, timestamps, peers: Peers::new(identity, addresses) }
    }

    /// Runs until it is cancelled.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut rounds = interval(ROUND_INTERVAL);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut before: Option<FetchedTimestamp> = None;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = rounds.tick() => {}
            }
            // No timestamp is closed while the oracle is unavailable.
            let Ok(now) = self.timestamps.get(Instant::now() + TIMEOUT).await else { continue };
            let fetched = FetchedTimestamp { version: now, at: self.store.now() };
            if let Some(before) = before.replace(fetched) {
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = self.round(before) => {}
                }
            }
            self.update_metrics(now);
        }
    }

    /// Closes a timestamp that was fetched before the round began.
    async fn round(&mut self, fetched: FetchedTimestamp) {
        let version = fetched.version;
        let mut messages = BTreeMap::new();
        let (mut unconfirmed, mut quiescent) = (Vec::new(), HashMap::new());
        for handle in self.store.replicas() {
            match self.close(&handle, fetched) {
                Some((index, LeadershipConfirmation::Lease)) => {
                    self.add_closed_range(&handle, version, index, &mut messages)
                }
                Some((_, LeadershipConfirmation::Quiescent(quiescence))) => {
                    self.add_quiescent_range(&handle, version, &quiescence, &mut messages);
                    let (index, missing) = (quiescence.point.index, quiescence.followers_needed);
                    let range_id = handle.range_id().get();
                    let is_pair = missing <= 1;
                    quiescent.insert(range_id, QuiescentRange { handle, index, missing, is_pair });
                }
                Some((index, LeadershipConfirmation::None)) => unconfirmed.push((handle, index)),
                None => {}
            }
        }
        let confirmations = stream::iter(unconfirmed).map(|(handle, index)| async move {
            let before = handle.leadership();
            let confirmed = timeout(TIMEOUT, handle.confirm_leadership()).await;
            // Everything committed before the confirmation is applied by now, including a change of bounds.
            let is_same = before.is_some() && handle.leadership() == before;
            (is_same && matches!(confirmed, Ok(Ok(())))).then_some((handle, index))
        });
        let mut confirmations = std::pin::pin!(confirmations.buffer_unordered(CONFIRMATIONS_MAX));
        while let Some(confirmed) = confirmations.next().await {
            if let Some((handle, index)) = confirmed {
                self.add_closed_range(&handle, version, index, &mut messages);
            }
        }
        let answers = self.send_all(messages).await;
        self.count_answers(version, quiescent, answers).await;
    }

    /// Returns the quiescent ranges at whose point each node agrees.
    async fn send_all(
        &mut self,
        messages: BTreeMap<NodeId, ClosedTimestamps>,
    ) -> BTreeMap<NodeId, Vec<u64>> {
        let sent = messages.into_iter().filter_map(|(node, message)| {
            Some(self.peers.send(node, message)?.map(move |agreed| (node, agreed)))
        });
        let sent: Vec<_> = sent.collect();
        join_all(sent).await.into_iter().collect()
    }

    /// Only the answers of followers show a quiescent leader that no other one was elected. Followers that could not
    /// know this themselves receive a second message.
    async fn count_answers(
        &mut self,
        timestamp: Timestamp,
        mut ranges: HashMap<u64, QuiescentRange>,
        answers: BTreeMap<NodeId, Vec<u64>>,
    ) {
        let mut messages = BTreeMap::new();
        for range_id in answers.values().flatten() {
            let Entry::Occupied(mut entry) = ranges.entry(*range_id) else { continue };
            if entry.get().missing > 1 {
                entry.get_mut().missing -= 1;
                continue;
            }
            let QuiescentRange { handle, index, is_pair, .. } = entry.remove();
            let closed = ClosedTimestamp { timestamp, index };
            self.store.recovery_points().add(RangeId(*range_id), closed);
            if !is_pair {
                self.add_closed_range(&handle, timestamp, index, &mut messages);
            }
        }
        // A node that has not answered would delay the next round once more.
        messages.retain(|node, _| answers.get(node).is_some_and(|agreed| !agreed.is_empty()));
        self.send_all(messages).await;
    }

    /// Closes the timestamp of one range. Returns the index that a follower must have applied, and how the leadership
    /// is confirmed.
    fn close(
        &self,
        handle: &ReplicaHandle,
        fetched: FetchedTimestamp,
    ) -> Option<(u64, LeadershipConfirmation)> {
        let term = handle.leadership()?.term;
        let state = self.states.get_or_create(handle.range_id(), handle.replica_id());
        if !state.timestamp_gate.close(term, fetched.version) {
            return None;
        }
        // Read after the timestamp was closed, so every write at or below it is applied at this index.
        let index = handle.applied_index();
        if handle.is_lease_renewed_since(term, fetched.at) {
            return Some((index, LeadershipConfirmation::Lease));
        }
        let quiescence = handle
            .quiescence()
            .filter(|quiescence| quiescence.is_leader && quiescence.point.term == term);
        Some((
            index,
            quiescence.map_or(LeadershipConfirmation::None, LeadershipConfirmation::Quiescent),
        ))
    }

    fn add_closed_range(
        &self,
        handle: &ReplicaHandle,
        version: Timestamp,
        index: u64,
        messages: &mut BTreeMap<NodeId, ClosedTimestamps>,
    ) {
        handle
            .closed_timestamps()
            .add(ClosedTimestamp { timestamp: version, index }, handle.applied_index());
        let closed = ClosedRange { range_id: handle.range_id().get(), index, term: 0 };
        for member in &handle.descriptor().replicas {
            if member.node_id != self.peers.identity.node_id {
                message_to(messages, member.node_id, version).ranges.push(closed);
            }
        }
    }

    fn add_quiescent_range(
        &self,
        handle: &ReplicaHandle,
        version: Timestamp,
        quiescence: &Quiescence,
        messages: &mut BTreeMap<NodeId, ClosedTimestamps>,
    ) {
        let (range_id, point) = (handle.range_id().get(), quiescence.point);
        let closed = ClosedRange { range_id, index: point.index, term: point.term };
        let descriptor = handle.descriptor();
        let voters = descriptor.replicas.iter().filter(|it| it.role == ReplicaRole::Voter).count();
        if voters == 1 {
            let closed_here = ClosedTimestamp { timestamp: version, index: point.index };
            handle.closed_timestamps().add(closed_here, handle.applied_index());
        }
        for member in &descriptor.replicas {
            let is_other = member.replica_id != handle.replica_id();
            if is_other && !quiescence.lagging.contains(&member.replica_id) {
                message_to(messages, member.node_id, version).quiescent.push(closed);
            }
        }
    }

    /// Updates the metrics about the replicas of this node that do not lead.
    fn update_metrics(&self, now: Timestamp) {
        let (mut oldest, mut unknown) = (Duration::ZERO, 0);
        for handle in self.store.replicas() {
            if handle.is_leader() {
                continue;
            }
            let closed = handle.closed_timestamps().at(handle.applied_index());
            if closed.is_zero() {
                unknown += 1;
            } else {
                oldest = oldest.max(now.since(closed));
            }
        }
        metrics::AGE.set(oldest.as_secs_f64());
        metrics::UNKNOWN.set(unknown);
    }
}

fn message_to(
    messages: &mut BTreeMap<NodeId, ClosedTimestamps>,
    node: NodeId,
    version: Timestamp,
) -> &mut ClosedTimestamps {
    let empty = || ClosedTimestamps { version: version.0, ..ClosedTimestamps::default() };
    messages.entry(node).or_insert_with(empty)
}
