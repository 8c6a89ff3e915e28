//! Handles the frames of other nodes, and begins this node's support rounds (`docs/internals/leases.md`).

use crate::store::faults::progress::StepCounter;
use crate::store::raft_task::RaftTask;
use crate::store::shared::Shared;
use crate::store::{Store, metrics, thread_index};
use crate::transport::{FrameHeader, Inbound, RaftReceiver, RoundSource};
use rangedb_proto::internal::v1::{ClosedTimestampUpdate, RangeNotice};
use rangedb_replica::support::{Support, SupportEpoch, SupportTable};
use rangedb_types::slow_disk::{RecentWaits, STALL_MAX};
use rangedb_types::{DiskState, MonotonicTime, NodeId, RangeId};
use std::sync::Arc;
use std::time::Duration;

impl Store {
    /// The lease promises that this node has given to other nodes, and received from them.
    pub fn support(&self) -> &SupportTable {
        &self.shared.support
    }

    /// The valid promises of the nodes that get this node's rounds.
    pub fn supports_in_use(&self) -> Vec<(NodeId, Arc<Support>)> {
        let Shared { support, sender, .. } = &*self.shared;
        let nodes = support.nodes().into_iter().filter(|it| sender.gets_rounds(*it));
        let supports = nodes.filter_map(|it| Some((it, support.support_of(it)?)));
        supports.filter(|(_, it)| it.is_valid(self.now())).collect()
    }

    /// Drops the metrics and disk states of the nodes that have left the cluster. Promises to them stay valid.
    pub fn retain_nodes(&self, is_member: impl Fn(NodeId) -> bool) {
        for node_id in self.shared.support.nodes().into_iter().filter(|it| !is_member(*it)) {
            self.shared.peers.set_disk_state(node_id, DiskState::default());
            // The series is missing if an earlier call has removed it.
            let _ = metrics::ROUND_TRIP.remove_label_values(&[&node_id.get().to_string()]);
        }
    }

    pub fn rounds(&self) -> Rounds {
        Rounds::new(Arc::clone(&self.shared), self.threads.steps.iter().map(|it| it.0.clone()))
    }
}

impl RaftReceiver for Store {
    /// Queues the messages of a frame. Each Raft thread is woken only after all its messages are queued, so that their
    /// entries share one sync.
    fn deliver(&self, mut messages: Vec<Inbound>) {
        messages.retain(|message| !self.must_drop_entries(message));
        for (index, thread) in self.shared.raft_threads.iter().enumerate() {
            let count = messages.len();
            let is_ours = |it: &mut Inbound| {
                thread_index(it.range_id, self.shared.raft_threads.len()) == index
            };
            for message in messages.extract_if(.., is_ours) {
                // A message that does not fit is dropped; Raft sends it again.
                if !thread.enqueue_message(message) {
                    metrics::INBOX_DROPPED.inc();
                }
            }
            if messages.len() < count {
                thread.wake();
            }
        }
    }

    fn receive_header(&self, header: &FrameHeader) -> Option<SupportEpoch> {
        self.shared.receive_header(header)
    }

    fn receive_notices(&self, notices: Vec<RangeNotice>) {
        self.shared.receive_notices(notices);
    }

    fn receive_closed_timestamps(
        &self,
        from: NodeId,
        epoch: Option<SupportEpoch>,
        update: &ClosedTimestampUpdate,
    ) {
        // Each update of closed timestamps builds on the previous one, and frames are known to be complete only within
        // one support epoch. So an update is ignored unless it arrives in the epoch for which it was made.
        if epoch.is_some() && epoch == SupportEpoch::from_wire(update.support_epoch) {
            self.update_closed_timestamps(from, update);
        }
    }
}

impl Shared {
    pub(crate) fn receive_header(&self, header: &FrameHeader) -> Option<SupportEpoch> {
        let (from, now) = (header.from, self.clock.now());
        if !header.is_stalled {
            self.peers.record_frame(from, now);
        }
        self.peers.set_disk_state(from, header.disk);
        self.peers.set_reaches_placement(from, header.reaches_placement);
        let frame = self.support.receive((from, header.stream), &header.support, now);
        if frame.has_new_round {
            self.sender.request_frame(from);
            self.warn_of_different_timeout(from, header.support.election_timeout_ms.into());
        }
        if let Some(round) = frame.acknowledged {
            self.read_rounds.record_acknowledgement(round);
        }
        if let Some(round_trip) = frame.round_trip {
            let metric = metrics::ROUND_TRIP.with_label_values(&[&from.get().to_string()]);
            metric.observe(round_trip.as_secs_f64());
        }
        frame.epoch
    }

    /// Leases are safe with different election timeouts, but if heartbeats are rarer than another node expects, it
    /// starts needless elections.
    fn warn_of_different_timeout(&self, from: NodeId, timeout_ms: u64) {
        let own_ms = self.settings.replica.election_timeout().as_millis();
        if u128::from(timeout_ms) != own_ms && self.peers.is_new_election_timeout(from, timeout_ms)
        {
            tracing::warn!(
                node_id = %from,
                its_election_timeout_ms = timeout_ms,
                own_election_timeout_ms = own_ms,
                "nodes have different election timeouts: set raft_tick to the same value on all"
            );
        }
    }

    /// Passes the commit notices and releases of leaders to the Raft threads of their followers, even if the inboxes
    /// are full. The backlog stays bounded: a node with a stalled Raft thread soon stops its support rounds, and
    /// leaders then send it only releases.
    pub(crate) fn receive_notices(&self, mut notices: Vec<RangeNotice>) {
        let threads = &self.raft_threads;
        for (index, thread) in threads.iter().enumerate() {
            let is_ours =
                |it: &mut RangeNotice| thread_index(RangeId(it.range_id), threads.len()) == index;
            let ours: Vec<_> = notices.extract_if(.., is_ours).collect();
            if !ours.is_empty() {
                thread.send(RaftTask::Notices(ours));
            }
        }
    }
}

/// Begins support rounds only while all Raft threads make progress. Otherwise a node with a stalled disk would keep its
/// leaderships.
pub struct Rounds {
    shared: Arc<Shared>,
    /// For each Raft thread: its step counter, the last value read from it, and when that value was first seen.
    threads: Vec<(StepCounter, u64, MonotonicTime)>,
    checked_at: MonotonicTime,
    /// The lengths of recent stalls from which a Raft thread has recovered.
    waits: RecentWaits,
}

impl Rounds {
    pub(crate) fn new(shared: Arc<Shared>, threads: impl Iterator<Item = StepCounter>) -> Self {
        let now = shared.clock.now();
        let threads = threads.map(|counter| (counter, 0, now)).collect();
        Self { shared, threads, checked_at: now, waits: RecentWaits::default() }
    }

    /// Begins a support round, which renews the leases of this node's leaders, and returns true.
    ///
    /// Returns false instead if a Raft thread has been stalled for over half the length of a lease promise, and clearly
    /// faster nodes can take over. A shorter stall, such as a slow fsync, costs no lease.
    pub fn begin(&mut self) -> bool {
        let (now, support) = (self.shared.clock.now(), &self.shared.support);
        let checked_at = std::mem::replace(&mut self.checked_at, now);
        let mut stall = Duration::ZERO;
        for (counter, steps, since) in &mut self.threads {
            let present = counter.get();
            if std::mem::replace(steps, present) != present {
                // A stall above `STALL_MAX` is a hang, not a slow sync, and does not predict the time of later syncs.
                if now.since(*since) <= STALL_MAX {
                    self.waits.record(checked_at.since(*since), now);
                }
                *since = now;
            }
            stall = stall.max(now.since(*since));
        }
        support.set_blocked_time(self.waits.longest(now).max(stall));
        let works = stall <= self.shared.settings.replica.promise_length() / 2
            || stall < support.tolerated_stall(now);
        if works {
            support.begin_round(now);
        }
        works
    }
}

impl RoundSource for Rounds {
    fn begin_periodic(&mut self, is_paused: bool) -> bool {
        self.shared.read_rounds.wake_all();
        !is_paused && self.begin()
    }

    async fn begin_requested(&self) -> Vec<NodeId> {
        let Shared { read_rounds, support, clock, .. } = &*self.shared;
        read_rounds.next(|| support.begin_round(clock.now())).await
    }
}
