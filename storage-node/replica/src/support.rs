//! Support between nodes, on which the leases of all their ranges rest: see `docs/internals/leases.md`. Pure.
//!
//! With a promise of one second, and times on A's clock:
//!
//! | ms | node A | node B |
//! |---|---|---|
//! | 0 | begins round 7 | |
//! | 5 | | receives it, promises until 1,005 in epoch 41, and returns (7, 41) |
//! | 10 | counts the support of epoch 41 until 800 | |
//! | 1,005 | | has received no further round: epoch 41 ends, and the next round begins epoch 42 |
//!
//! Invariants: a promise is never shortened, and an epoch that was found to be over is never extended. All messages that
//! arrive in one epoch come from one stream, so no notice between them is missing.

mod blocking;

use crate::options::{LEASE_PROMISE_MAX, ReplicaOptions};
use crate::quorums::Quorums;
use parking_lot::Mutex;
use rangedb_proto::internal::v1::{SupportGrant, SupportHeader};
use rangedb_types::slow_disk::STALL_MAX;
use rangedb_types::{MonotonicTime, NodeId};
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Names a period in which one node's promise to another one lasts without a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SupportEpoch(pub NonZeroU64);

impl SupportEpoch {
    /// `None` for 0, which stands for an absent field.
    pub fn from_wire(number: u64) -> Option<Self> {
        NonZeroU64::new(number).map(Self)
    }
}

/// Identifies a support round of this node. A round that began later is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SupportRound(u64);

/// Identifies one of the streams of frames that a node receives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamId(pub u64);

/// One support epoch with its end time, shared by all replicas of a node that depend on it.
///
/// On the node that gives the promise, the end is that of the promise. On the node that receives it, the end is
/// earlier, to allow for clock drift.
#[derive(Debug)]
pub struct Support {
    epoch: SupportEpoch,
    /// The random id of the other node's process, which changes when that node restarts.
    process_id: u64,
    /// The end time in microseconds. The top bit is `ENDED`, so that ending and extending exclude each other
    /// atomically.
    state: AtomicU64,
    /// On the node that receives the promise: its newest round that the other node has acknowledged in this epoch.
    round: AtomicU64,
}

/// The round trip is the shortest of so many rounds, so that stalls and busy processors do not count as distance.
const MEASURED_ROUNDS: usize = 32;

const ENDED: u64 = 1 << 63;

impl Support {
    fn new(epoch: SupportEpoch, process_id: u64, until: MonotonicTime) -> Arc<Self> {
        let (state, round) = (AtomicU64::new(micros(until)), AtomicU64::new(0));
        Arc::new(Self { epoch, process_id, state, round })
    }

    /// True if the promise still lasted when `round`, or a later one, reached the other node. This needs no clock.
    pub fn covers(&self, round: SupportRound) -> bool {
        self.round.load(Ordering::SeqCst) >= round.0
    }

    pub const fn epoch(&self) -> SupportEpoch {
        self.epoch
    }

    pub fn is_valid(&self, now: MonotonicTime) -> bool {
        let state = self.state.load(Ordering::SeqCst);
        state & ENDED == 0 && micros(now) < state
    }

    /// Ends a promise that has run out. After `true`, nothing extends it, so the caller may vote.
    pub(crate) fn end_if_over(&self, now: MonotonicTime) -> bool {
        let end = |state| (state & ENDED == 0 && micros(now) >= state).then_some(state | ENDED);
        let before = self.state.try_update(Ordering::SeqCst, Ordering::SeqCst, end);
        before.map_or_else(|state| state & ENDED != 0, |_| true)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.state.load(Ordering::SeqCst) & ENDED != 0
    }

    pub(crate) fn until(&self) -> MonotonicTime {
        MonotonicTime(Duration::from_micros(self.state.load(Ordering::SeqCst) & !ENDED))
    }

    /// Moves the end forward to `until`. False if the epoch has already ended.
    fn extend(&self, until: MonotonicTime) -> bool {
        let extend = |state| (state & ENDED == 0).then(|| micros(until).max(state));
        self.state.try_update(Ordering::SeqCst, Ordering::SeqCst, extend).is_ok()
    }
}

fn micros(time: MonotonicTime) -> u64 {
    u64::try_from(time.0.as_micros()).unwrap_or(u64::MAX).min(!ENDED)
}

/// What a node knows about one other node.
#[derive(Default)]
struct Peer {
    /// The peer's newest request for a promise: the stream on which it arrived, the peer's process id, and the round.
    requested: (StreamId, u64, u64),
    promise: Option<Arc<Support>>,
    /// When the last of this node's promises to the peer from earlier epochs expires.
    earlier_promises_until: MonotonicTime,
    /// When the peer's newest round arrived, and until when the peer counts as alive because of it.
    heard: Option<(MonotonicTime, MonotonicTime)>,
    support: Option<Arc<Support>>,
    /// The newest round of this node that the peer has acknowledged, and when the acknowledgement arrived.
    granted: Option<(u64, MonotonicTime)>,
    /// When the last round of `round_times` began. Of the frequent rounds for reads only few are measured.
    measured: Option<MonotonicTime>,
    /// The durations of the latest measured rounds, and their minimum.
    round_times: VecDeque<Duration>,
    round_trip: Duration,
    /// For how long the peer's Raft threads were blocked according to its last frame, and when that frame arrived.
    blocked: Option<(Duration, MonotonicTime)>,
}

impl Peer {
    /// Stops extending the present promise, which stays valid until it expires. The next round begins a new epoch.
    fn retire_promise(&mut self) {
        if let Some(promise) = self.promise.take() {
            self.earlier_promises_until = self.earlier_promises_until.max(promise.until());
        }
    }

    /// When frames last travelled in both directions.
    fn last_contact(&self) -> Option<MonotonicTime> {
        let (heard, _) = self.heard?;
        Some(heard.min(self.granted?.1))
    }
}

/// The state of another node, as far as the replicas of this node depend on it. They are woken when it changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// The other node sends its own rounds, and acknowledges those of this node.
    pub is_reachable: bool,
    /// The other node has been unreachable for a little longer than [`ReplicaOptions::peer_down_after`], so its
    /// replicas count as down.
    pub is_down: bool,
    /// The epoch of this node's promise to the other node, while that promise lasts.
    pub promised: Option<SupportEpoch>,
    /// A promise that this node gave the other node in an earlier epoch has not expired yet.
    pub has_earlier_promise: bool,
    /// The newest epoch of the other node's promise to this node.
    pub granted: Option<SupportEpoch>,
}

/// The result of [`SupportTable::receive`] for the header of one incoming frame.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReceivedFrame {
    /// The epoch of this node's promise to the sender. Followers bind themselves to it when they accept an append or a
    /// heartbeat from this frame.
    pub epoch: Option<SupportEpoch>,
    /// The frame carries a new support round of its sender, which this node should acknowledge at once.
    pub has_new_round: bool,
    /// The round of this node that the frame is the first to acknowledge.
    pub acknowledged: Option<SupportRound>,
    /// The round-trip time, if that round is measured.
    pub round_trip: Option<Duration>,
}

#[derive(Default)]
struct State {
    /// Identifies this node's newest support round by the time at which it began, in microseconds; 0 before the first.
    round: u64,
    last_epoch: u64,
    /// The longest time in the last seconds for which a Raft thread of this node was blocked.
    blocked: Duration,
    peers: BTreeMap<NodeId, Peer>,
}

/// The promises of one process to other nodes, and theirs to it.
pub struct SupportTable {
    process_id: u64,
    options: ReplicaOptions,
    started: MonotonicTime,
    state: Mutex<State>,
    /// The choices of fast followers. They are unrelated to promises, and are kept here only because all replicas of a
    /// node share this table.
    pub(crate) quorums: Quorums,
    /// See [`Self::exhausted_quota`]; 0 for none. Kept here for the same reason.
    exhausted_quota_micros: AtomicU64,
}

impl SupportTable {
    /// `process_id` is random, so that no round or epoch of an earlier process is taken for one of this process.
    pub fn new(process_id: u64, options: ReplicaOptions, now: MonotonicTime) -> Self {
        let state = State { last_epoch: process_id, ..State::default() };
        Self {
            process_id,
            options,
            started: now,
            state: Mutex::new(state),
            quorums: Quorums::default(),
            exhausted_quota_micros: AtomicU64::new(0),
        }
    }

    pub const fn options(&self) -> &ReplicaOptions {
        &self.options
    }

    /// The processor time that the process may use in a second, while it uses that up and therefore pauses.
    pub(crate) fn exhausted_quota(&self) -> Option<Duration> {
        let micros = self.exhausted_quota_micros.load(Ordering::Relaxed);
        (micros > 0).then(|| Duration::from_micros(micros))
    }

    pub fn set_exhausted_quota(&self, quota: Option<Duration>) {
        let micros = quota.map_or(0, |it| it.as_micros() as u64);
        self.exhausted_quota_micros.store(micros, Ordering::Relaxed);
    }

    /// Begins a support round, which asks the other nodes to extend their promises. The caller must then send a frame
    /// to each of [`Self::nodes`].
    pub fn begin_round(&self, now: MonotonicTime) -> SupportRound {
        let mut state = self.state.lock();
        state.round = (state.round + 1).max(micros(now));
        SupportRound(state.round)
    }

    /// A bound that exactly those rounds reach which begin after this call.
    pub fn next_round(&self) -> SupportRound {
        SupportRound(self.state.lock().round + 1)
    }

    /// The nodes that get this node's support rounds: those that have sent a frame, or whose status was asked for.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.state.lock().peers.keys().copied().collect()
    }

    /// The header of a frame to another node.
    pub fn header(&self, to: NodeId) -> SupportHeader {
        let state = self.state.lock();
        let grant = state.peers.get(&to).and_then(|peer| {
            let (_, process_id, round) = peer.requested;
            let support_epoch = peer.promise.as_ref()?.epoch.0.get();
            Some(SupportGrant { process_id, round, support_epoch })
        });
        let timeout_ms = self.options.election_timeout().as_millis();
        SupportHeader {
            process_id: self.process_id,
            round: state.round,
            election_timeout_ms: u32::try_from(timeout_ms).unwrap_or(u32::MAX),
            grant,
            blocked_ms: u32::try_from(state.blocked.as_millis()).unwrap_or(u32::MAX),
        }
    }

    /// Handles the header of a frame, before its messages.
    pub fn receive(
        &self,
        (from, stream): (NodeId, StreamId),
        header: &SupportHeader,
        now: MonotonicTime,
    ) -> ReceivedFrame {
        let State { round, last_epoch, peers, .. } = &mut *self.state.lock();
        let peer = peers.entry(from).or_default();
        peer.blocked = Some((Duration::from_millis(header.blocked_ms.into()).min(STALL_MAX), now));
        let (known_stream, known_process, known_round) = peer.requested;
        let is_same_stream = (known_stream, known_process) == (stream, header.process_id);
        if !is_same_stream {
            peer.retire_promise();
        }
        let has_new_round = header.round > if is_same_stream { known_round } else { 0 };
        if has_new_round {
            peer.requested = (stream, header.process_id, header.round);
            let timeout = Duration::from_millis(header.election_timeout_ms.into());
            promise(peer, last_epoch, timeout, now);
        }
        let is_ours = |it: &SupportGrant| it.process_id == self.process_id && it.round <= *round;
        let acknowledged = header
            .grant
            .filter(is_ours)
            .and_then(|grant| self.count_support(peer, &grant, header.process_id, now));
        let round_trip = acknowledged.and_then(|round| self.measure(peer, round, now));
        let epoch = peer.promise.as_ref().filter(|it| it.is_valid(now)).map(|it| it.epoch);
        ReceivedFrame { epoch, has_new_round, acknowledged, round_trip }
    }

    /// Returns the round of the grant, unless it was acknowledged before.
    fn count_support(
        &self,
        peer: &mut Peer,
        grant: &SupportGrant,
        process_id: u64,
        now: MonotonicTime,
    ) -> Option<SupportRound> {
        let epoch = SupportEpoch::from_wire(grant.support_epoch)?;
        let known_round = peer.granted.map_or(0, |(round, _)| round);
        if grant.round < known_round {
            return None;
        }
        let until = MonotonicTime(Duration::from_micros(grant.round)) + self.options.lease_length();
        if !peer.support.as_ref().is_some_and(|it| it.epoch == epoch && it.extend(until)) {
            end_support(peer.support.replace(Support::new(epoch, process_id, until)));
        }
        peer.support.as_ref()?.round.store(grant.round, Ordering::SeqCst);
        (grant.round > known_round).then(|| {
            peer.granted = Some((grant.round, now));
            SupportRound(grant.round)
        })
    }

    fn measure(
        &self,
        peer: &mut Peer,
        round: SupportRound,
        now: MonotonicTime,
    ) -> Option<Duration> {
        let began = MonotonicTime(Duration::from_micros(round.0));
        if peer.measured.is_some_and(|last| began.since(last) < self.options.round_interval() / 2) {
            return None;
        }
        let took = now.since(began);
        peer.measured = Some(began);
        peer.round_times.truncate(MEASURED_ROUNDS - 1);
        peer.round_times.push_front(took);
        // The first round may have waited for its connection.
        if peer.round_times.len() > 1 {
            peer.round_trip = peer.round_times.iter().copied().fold(took, Duration::min);
        }
        Some(took)
    }

    /// Stops extending this node's promise to `node_id`, so that all followers' bindings to that promise end when it
    /// expires. That node's next round begins a new epoch.
    pub(crate) fn renew_epoch(&self, node_id: NodeId) {
        if let Some(peer) = self.state.lock().peers.get_mut(&node_id) {
            peer.retire_promise();
        }
    }

    /// This node's promise to another one in the present epoch.
    pub(crate) fn promise_to(&self, node_id: NodeId) -> Option<Arc<Support>> {
        self.state.lock().peers.get(&node_id)?.promise.clone()
    }

    /// The newest promise that `node_id` has given this node. It may have expired.
    pub fn support_of(&self, node_id: NodeId) -> Option<Arc<Support>> {
        self.state.lock().peers.get(&node_id)?.support.clone()
    }

    /// True if the node that had the promise `earlier` is in contact again without having restarted: this node has a
    /// valid promise to the same process.
    pub(crate) fn is_promised_again(
        &self,
        node_id: NodeId,
        earlier: &Support,
        now: MonotonicTime,
    ) -> bool {
        let promise = self.promise_to(node_id);
        promise.is_some_and(|it| it.process_id == earlier.process_id && it.is_valid(now))
    }

    /// The round trip to another node when it last answered; zero if it never has.
    pub fn round_trip(&self, node_id: NodeId) -> Duration {
        self.state.lock().peers.get(&node_id).map_or(Duration::ZERO, |peer| peer.round_trip)
    }

    /// The round trips to the nodes that have answered within an election timeout.
    pub fn round_trips(&self, now: MonotonicTime) -> BTreeMap<NodeId, Duration> {
        let is_recent =
            |(_, at): (u64, MonotonicTime)| now.since(at) < self.options.election_timeout();
        let state = self.state.lock();
        let answering = state.peers.iter().filter(|(_, peer)| peer.granted.is_some_and(is_recent));
        answering.map(|(node_id, peer)| (*node_id, peer.round_trip)).collect()
    }

    pub(crate) fn last_contact(&self, node_id: NodeId) -> Option<MonotonicTime> {
        self.state.lock().peers.get(&node_id)?.last_contact()
    }

    /// The status of another node. An unknown node is added to the table, so that it gets this node's rounds.
    pub fn status(&self, node_id: NodeId, now: MonotonicTime) -> NodeStatus {
        let mut state = self.state.lock();
        let peer = state.peers.entry(node_id).or_default();
        let returns_rounds =
            peer.granted.is_some_and(|(_, at)| now.since(at) < self.options.election_timeout());
        let is_reachable = returns_rounds && peer.heard.is_some_and(|(_, until)| now < until);
        let silence = now.since(peer.last_contact().unwrap_or(self.started));
        NodeStatus {
            is_reachable,
            is_down: !is_reachable && silence > self.options.peer_down_after + LEASE_PROMISE_MAX,
            promised: peer.promise.as_ref().filter(|it| it.is_valid(now)).map(|it| it.epoch),
            has_earlier_promise: now < peer.earlier_promises_until,
            granted: peer.support.as_ref().map(|it| it.epoch),
        }
    }
}

/// Extends the promise to a peer whose election timeout is `timeout`, or begins a new epoch if none is running.
fn promise(peer: &mut Peer, last_epoch: &mut u64, timeout: Duration, now: MonotonicTime) {
    peer.heard = Some((now, now + timeout));
    // The new promise lasts at least as long as those of earlier epochs, so that a follower which moves its binding to
    // the new epoch still keeps its old promise.
    let until = (now + timeout.min(LEASE_PROMISE_MAX)).max(peer.earlier_promises_until);
    if peer.promise.as_ref().is_some_and(|it| !it.end_if_over(now) && it.extend(until)) {
        return;
    }
    let epoch = NonZeroU64::new(last_epoch.wrapping_add(1)).unwrap_or(NonZeroU64::MIN);
    *last_epoch = epoch.get();
    peer.promise = Some(Support::new(SupportEpoch(epoch), peer.requested.1, until));
}

/// Stops counting on another node's promise. That is safe at any time, because it can only shorten leases.
fn end_support(support: Option<Arc<Support>>) {
    if let Some(support) = support {
        support.state.fetch_or(ENDED, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests;
