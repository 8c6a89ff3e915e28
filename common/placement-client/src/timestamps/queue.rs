//! The requests for timestamps that wait, and the one fetch that is in flight.
//!
//! Invariants: the waiters of a fetch were in the queue before the fetch was sent. There is a fetch only while a stream
//! is open.

use rangedb_proto::internal::v1::TimestampRequest;
use rangedb_service::traces::TraceContext;
use rangedb_types::{ClusterId, MonotonicTime, Timestamp};
use std::sync::Weak;
use std::task::{Poll, Waker};
use tokio::sync::oneshot;

/// Maximum number of timestamps in one fetch.
const BATCH_MAX: usize = 10_000;
/// Maximum number of traces that continue in placement with one fetch.
const TRACES_MAX: usize = 64;

/// The oracle of a placement member that runs in the same process as its client.
pub trait LocalOracle: Send + Sync {
    /// True if the member belongs to this cluster, and to this generation of its placement.
    fn belongs_to(&self, cluster_id: ClusterId, generation: u64) -> bool;

    /// The first of `count` consecutive timestamps above all that any caller received before this call, if the member
    /// can allocate them without waiting.
    fn allocate(&self, count: u32) -> Option<Timestamp>;
}

/// Receives the timestamp of one request.
pub(crate) struct Waiter {
    pub(crate) sender: oneshot::Sender<Timestamp>,
    pub(crate) trace: Option<TraceContext>,
}

/// A request to placement that has no response yet. There is one at a time, so batches grow with the load.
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
    fetch: Option<Fetch>,
    last_tag: u64,
}

impl Queue {
    /// Lets the writer of the stream send fetches.
    pub(crate) fn open(&mut self, local: Option<Weak<dyn LocalOracle>>) {
        (self.is_open, self.local) = (true, local);
    }

    /// Ends the stream. The waiters of its fetch wait for the next one.
    pub(crate) fn close(&mut self) {
        (self.is_open, self.local) = (false, None);
        self.stream += 1;
        let unserved = self.fetch.take().map(|fetch| fetch.waiters);
        self.requeue(unserved.unwrap_or_default());
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }

    /// Puts waiters back to the front of the queue, and removes all whose deadline has passed.
    pub(crate) fn requeue(&mut self, mut waiters: Vec<Waiter>) {
        waiters.append(&mut self.waiters);
        waiters.retain(|waiter| !waiter.sender.is_closed());
        self.waiters = waiters;
    }

    /// The writer, if it has a fetch to send. The caller wakes it after releasing the lock.
    #[must_use]
    pub(crate) fn take_due_writer(&mut self) -> Option<Waker> {
        if self.is_fetch_due() { self.writer.take() } else { None }
    }

    fn is_fetch_due(&self) -> bool {
        self.is_open && self.fetch.is_none() && !self.waiters.is_empty()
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
        let rest = self.waiters.split_off(self.waiters.len().min(BATCH_MAX));
        let waiters = std::mem::replace(&mut self.waiters, rest);
        let count = u32::try_from(waiters.len()).expect("a batch has at most BATCH_MAX waiters");
        let traces = waiters.iter().filter_map(|waiter| waiter.trace);
        let traces = traces.take(TRACES_MAX).map(TraceContext::encode).collect();
        self.last_tag += 1;
        let tag = self.last_tag;
        self.fetch = Some(Fetch { tag, sent: now(), waiters });
        Poll::Ready(Some(TimestampRequest { tag, count, traces }))
    }

    /// The number of timestamps for all waiters and one further request, if they fit into one batch.
    pub(crate) fn count_with_one_more(&self) -> Option<u32> {
        let in_flight = self.fetch.as_ref().map_or(0, |fetch| fetch.waiters.len());
        let count = in_flight + self.waiters.len() + 1;
        u32::try_from(count).ok().filter(|_| count <= BATCH_MAX)
    }

    /// Takes all waiters, oldest first. The response to the fetch in flight then serves none.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = Waiter> {
        let in_flight = self.fetch.iter_mut().flat_map(|fetch| fetch.waiters.drain(..));
        in_flight.chain(self.waiters.drain(..))
    }

    /// When the fetch in flight was sent.
    pub(crate) fn fetch_sent(&self) -> Option<MonotonicTime> {
        self.fetch.as_ref().map(|fetch| fetch.sent)
    }

    /// Takes the fetch in flight, if it has this tag.
    pub(crate) fn take_fetch(&mut self, tag: u64) -> Option<Fetch> {
        self.fetch.take_if(|fetch| fetch.tag == tag)
    }
}
