//! The requests for timestamps that wait, and the fetches that are in flight.
//!
//! A near oracle gets one fetch at a time, so batches grow with the load. A distant one gets several, so that a request
//! does not wait for the round trip of an earlier fetch before its own.
//!
//! Invariants: the waiters of a fetch were in the queue before the fetch was sent. There are fetches only while a stream
//! is open, and their responses arrive in order.

use parking_lot::MutexGuard;
use rangedb_proto::internal::v1::{TimestampBatch, TimestampRequest};
use rangedb_service::traces::TraceContext;
use rangedb_types::timestamp::ALIGNMENT;
use rangedb_types::{ClusterId, MonotonicTime, Timestamp};
use std::collections::VecDeque;
use std::sync::Weak;
use std::task::{Poll, Waker};
use std::time::Duration;
use tokio::sync::oneshot;

/// Maximum number of requests in one fetch.
const WAITERS_MAX: usize = 10_000;
/// Maximum number of timestamps in one fetch. Only aligned requests reach it.
const TIMESTAMPS_MAX: u64 = 1 << 20;
/// Maximum number of traces that continue in placement with one fetch.
const TRACES_MAX: usize = 64;
/// The oracle counts as distant after [`DISTANT_AFTER`] consecutive round trips of at least this length.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(10);
const DISTANT_AFTER: u8 = 8;
/// Maximum number of fetches in flight to a distant oracle.
const FETCHES_MAX: usize = 64;
/// The pause between two fetches from a distant oracle. It spreads those in flight over the round trip.
const DISTANT_SPACING: Duration = Duration::from_millis(5);
/// The same for an oracle that is at least [`BUSY_PERCENT`] busy. A fetch costs it as much for one request as for many.
const BUSY_SPACING: Duration = Duration::from_millis(2);
const BUSY_PERCENT: u32 = 85;

/// The oracle of a placement member that runs in the same process as its client.
pub trait LocalOracle: Send + Sync {
    /// True if the member belongs to this cluster, and to this generation of its placement.
    fn belongs_to(&self, cluster_id: ClusterId, generation: u64) -> bool;

    /// The first of `count` consecutive timestamps above all that any caller received before this call, if the member
    /// can allocate them without waiting.
    fn allocate(&self, count: u32) -> Option<Timestamp>;

    /// As in `TimestampBatch`. Called after [`Self::allocate`].
    fn guarded_job_ids(&self) -> Vec<u64>;
}

/// Receives the timestamp of one request.
pub(crate) struct Waiter {
    pub(crate) sender: oneshot::Sender<Timestamp>,
    pub(crate) trace: Option<TraceContext>,
    pub(crate) is_aligned: bool,
}

/// The consecutive timestamps among which a request certainly finds one.
const fn needed_timestamps(is_aligned: bool) -> u64 {
    if is_aligned { ALIGNMENT } else { 1 }
}

/// The timestamps of a batch that no request has got yet. Requests take them in ascending order.
pub(crate) struct Batch {
    next: Timestamp,
    end: Timestamp,
}

impl Batch {
    pub(crate) const fn new(first: Timestamp, count: u32) -> Self {
        Self { next: first, end: Timestamp(first.0 + count as u64) }
    }

    /// An aligned request skips the timestamps before its own.
    pub(crate) fn take(&mut self, is_aligned: bool) -> Option<Timestamp> {
        let timestamp = if is_aligned { self.next.align_up() } else { self.next };
        self.next = timestamp.next();
        (timestamp < self.end).then_some(timestamp)
    }

    /// Answers a request, or returns it if the batch is used up.
    pub(crate) fn serve(&mut self, waiter: Waiter) -> Option<Waiter> {
        let Some(timestamp) = self.take(waiter.is_aligned) else { return Some(waiter) };
        // The timestamp of a cancelled request is lost.
        let _ = waiter.sender.send(timestamp);
        None
    }
}

/// A request to placement that has no response yet.
pub(crate) struct Fetch {
    tag: u64,
    pub(crate) sent: MonotonicTime,
    pub(crate) waiters: Vec<Waiter>,
}

#[derive(Default)]
pub(crate) struct Queue {
    /// In order of arrival.
    pub(crate) waiters: Vec<Waiter>,
    pub(crate) is_stopped: bool,
    /// The oracle in this process; only while a stream is open.
    pub(crate) local: Option<Weak<dyn LocalOracle>>,
    /// The number of the stream that is open, or that is opened next.
    pub(crate) stream: u64,
    is_open: bool,
    /// The task that writes the requests of that stream, while it waits.
    writer: Option<Waker>,
    /// Oldest first.
    fetches: VecDeque<Fetch>,
    /// How many of the stream's last fetches took long, although the oracle serves them side by side.
    long_round_trips: u8,
    is_oracle_busy: bool,
    last_tag: u64,
}

impl Queue {
    /// Lets the writer of the stream send fetches.
    pub(crate) fn open(&mut self, local: Option<Weak<dyn LocalOracle>>) {
        (self.is_open, self.local) = (true, local);
    }

    /// Ends the stream. The waiters of its fetches wait for the next one.
    pub(crate) fn close(&mut self) {
        (self.is_open, self.local) = (false, None);
        self.stream += 1;
        self.requeue(Vec::new());
        self.fetches.clear();
        self.long_round_trips = 0;
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }

    /// Puts waiters back to the front of the queue, and removes all whose deadline has passed. Those of the fetches in
    /// flight follow them, so that none is overtaken.
    pub(crate) fn requeue(&mut self, mut waiters: Vec<Waiter>) {
        waiters.extend(self.drain());
        waiters.retain(|waiter| !waiter.sender.is_closed());
        self.waiters = waiters;
    }

    /// Releases the queue, and then wakes the writer of the stream if it has a fetch to send.
    pub(crate) fn wake_writer(mut queue: MutexGuard<'_, Self>) {
        if queue.is_fetch_due()
            && let Some(writer) = queue.writer.take()
        {
            drop(queue);
            writer.wake();
        }
    }

    fn is_fetch_due(&self) -> bool {
        let fetches_max = if self.is_oracle_distant() { FETCHES_MAX } else { 1 };
        self.is_open && self.fetches.len() < fetches_max && !self.waiters.is_empty()
    }

    /// The least time from one fetch to the next.
    pub(crate) fn spacing(&self) -> Option<Duration> {
        if self.is_oracle_distant() {
            return Some(DISTANT_SPACING);
        }
        self.is_oracle_busy.then_some(BUSY_SPACING)
    }

    const fn is_oracle_distant(&self) -> bool {
        self.long_round_trips >= DISTANT_AFTER
    }

    /// The next request of a stream: one fetch for all that waits. `None` once the stream is closed.
    pub(crate) fn poll_fetch(
        &mut self,
        stream: u64,
        writer: &Waker,
        now: impl FnOnce() -> MonotonicTime,
    ) -> Poll<Option<TimestampRequest>> {
        if stream != self.stream {
            return Poll::Ready(None);
        }
        if !self.is_fetch_due() {
            self.writer = Some(writer.clone());
            return Poll::Pending;
        }
        let (mut served, mut count) = (0, 0);
        for waiter in self.waiters.iter().take(WAITERS_MAX) {
            let with_this = count + needed_timestamps(waiter.is_aligned);
            if with_this > TIMESTAMPS_MAX {
                break;
            }
            (served, count) = (served + 1, with_this);
        }
        let rest = self.waiters.split_off(served);
        let waiters = std::mem::replace(&mut self.waiters, rest);
        let count = u32::try_from(count).expect("a batch has at most TIMESTAMPS_MAX timestamps");
        let traces = waiters.iter().filter_map(|waiter| waiter.trace);
        let traces = traces.take(TRACES_MAX).map(TraceContext::encode).collect();
        self.last_tag += 1;
        let tag = self.last_tag;
        self.fetches.push_back(Fetch { tag, sent: now(), waiters });
        Poll::Ready(Some(TimestampRequest { tag, count, traces }))
    }

    /// The number of timestamps for all waiters and one further request, if they fit into one batch.
    pub(crate) fn count_with_one_more(&self, is_aligned: bool) -> Option<u32> {
        let lists = self.fetches.iter().map(|fetch| &fetch.waiters).chain([&self.waiters]);
        if lists.clone().map(Vec::len).sum::<usize>() >= WAITERS_MAX {
            return None;
        }
        let earlier = lists.flatten().map(|waiter| waiter.is_aligned);
        let count: u64 = earlier.chain([is_aligned]).map(needed_timestamps).sum();
        u32::try_from(count).ok().filter(|_| count <= TIMESTAMPS_MAX)
    }

    /// Takes all waiters, oldest first. The responses to the fetches in flight then serve none.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = Waiter> {
        let in_flight = self.fetches.iter_mut().flat_map(|fetch| fetch.waiters.drain(..));
        in_flight.chain(self.waiters.drain(..))
    }

    /// When the oldest fetch in flight was sent.
    pub(crate) fn fetch_sent(&self) -> Option<MonotonicTime> {
        self.fetches.front().map(|fetch| fetch.sent)
    }

    /// Takes the oldest fetch in flight, if this is its response, and records its round trip.
    pub(crate) fn take_fetch(
        &mut self,
        batch: &TimestampBatch,
        now: MonotonicTime,
    ) -> Option<Fetch> {
        let sent = self.fetches.front().filter(|fetch| fetch.tag == batch.tag)?.sent;
        self.is_oracle_busy = batch.busy_percent >= BUSY_PERCENT;
        let is_long = batch.allows_overlap && now.since(sent) >= LONG_ROUND_TRIP;
        self.long_round_trips = if is_long { self.long_round_trips.saturating_add(1) } else { 0 };
        if self.long_round_trips == DISTANT_AFTER {
            tracing::debug!("the oracle is distant; fetches of timestamps overlap");
        }
        self.fetches.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The next fetch of a queue with these requests, and how many of them it serves.
    fn fetch_for(requests: &[bool]) -> (u32, usize) {
        let mut queue = Queue::default();
        queue.open(None);
        let waiter = |is_aligned| Waiter { sender: oneshot::channel().0, trace: None, is_aligned };
        queue.waiters.extend(requests.iter().copied().map(waiter));
        let polled = queue.poll_fetch(0, Waker::noop(), || MonotonicTime(Duration::ZERO));
        let Poll::Ready(Some(request)) = polled else { panic!("a fetch is due") };
        (request.count, requests.len() - queue.waiters.len())
    }

    /// Adds a request, and returns the tag of the fetch that is sent for it at once.
    fn send(queue: &mut Queue) -> Option<u64> {
        queue.waiters.push(Waiter { sender: oneshot::channel().0, trace: None, is_aligned: false });
        match queue.poll_fetch(queue.stream, Waker::noop(), MonotonicTime::default) {
            Poll::Ready(request) => request.map(|request| request.tag),
            Poll::Pending => None,
        }
    }

    fn after_round_trips(round_trips_ms: &[u64], allows_overlap: bool) -> Queue {
        let mut queue = Queue::default();
        queue.open(None);
        for ms in round_trips_ms {
            let tag = send(&mut queue).unwrap();
            let batch = TimestampBatch { tag, allows_overlap, ..TimestampBatch::default() };
            queue.take_fetch(&batch, MonotonicTime(Duration::from_millis(*ms))).unwrap();
        }
        queue
    }

    #[test]
    fn fetches_overlap_only_if_the_oracle_is_distant() {
        let sent = |mut queue: Queue| (0..100).filter_map(|_| send(&mut queue)).count();
        assert_eq!(sent(after_round_trips(&[60; 8], true)), FETCHES_MAX);
        assert_eq!(sent(after_round_trips(&[1; 8], true)), 1);
        assert_eq!(sent(after_round_trips(&[60, 60, 60, 60, 1, 60, 60, 60, 60], true)), 1);
        assert_eq!(sent(after_round_trips(&[60; 8], false)), 1, "each needs a quorum round");
    }

    #[test]
    fn fetches_from_a_near_oracle_are_spaced_only_while_it_is_busy() {
        let mut queue = after_round_trips(&[1], true);
        for (busy_percent, spacing) in [(100, Some(BUSY_SPACING)), (BUSY_PERCENT - 1, None)] {
            let tag = send(&mut queue).unwrap();
            let batch = TimestampBatch { tag, busy_percent, ..TimestampBatch::default() };
            queue.take_fetch(&batch, MonotonicTime::default()).unwrap();
            assert_eq!(queue.spacing(), spacing);
        }
    }

    #[test]
    fn the_waiters_of_all_fetches_keep_their_order_when_the_stream_ends() {
        let mut queue = after_round_trips(&[60; 8], true);
        let answers = [(); 3].map(|()| {
            let (sender, answer) = oneshot::channel();
            queue.waiters.push(Waiter { sender, trace: None, is_aligned: false });
            send(&mut queue).unwrap();
            answer
        });
        queue.close();
        assert!(queue.fetch_sent().is_none() && !queue.is_oracle_distant());
        let mut batch = Batch::new(Timestamp(1), 3);
        assert!(queue.drain().all(|waiter| batch.serve(waiter).is_none()));
        assert_eq!(answers.map(|mut answer| answer.try_recv().unwrap().0), [1, 2, 3]);
    }

    #[test]
    fn a_batch_has_a_distinct_timestamp_for_every_request_wherever_it_begins() {
        for pattern in 0..64_u32 {
            let requests: Vec<bool> = (0..6).map(|bit| (pattern >> bit) & 1 == 1).collect();
            let (count, served) = fetch_for(&requests);
            assert_eq!(served, requests.len());
            for first in [1, 2, 4090, 4095, 4096, 4097] {
                let (mut batch, mut last) = (Batch::new(Timestamp(first), count), first - 1);
                for is_aligned in &requests {
                    let timestamp = batch.take(*is_aligned).unwrap();
                    assert!(timestamp.0 > last && (timestamp.is_aligned() || !is_aligned));
                    last = timestamp.0;
                }
                assert!(last < first + u64::from(count), "{requests:?} from {first}");
            }
        }
    }

    #[test]
    fn a_fetch_is_bounded_and_a_short_batch_gives_nothing_beyond_its_end() {
        assert_eq!(fetch_for(&[true; 300]), (1 << 20, 256));
        assert_eq!(fetch_for(&[false; 10_001]), (10_000, 10_000));
        let mut batch = Batch::new(Timestamp(4097), 4095);
        assert_eq!((batch.take(true), batch.take(false)), (None, None));
    }
}
