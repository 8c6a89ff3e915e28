//! One connection to one storage node: a bidirectional stream with many requests in flight.
//!
//! Owns: the queues, the table of pending requests, reconnecting, and the circuit breaker. Must not know: routes, or
//! the meaning of errors other than overload. Invariants: every accepted request ends with exactly one
//! [`RequestOutcome`]; one that was never passed to the stream ends with `NotSent`, `Overloaded` or `Refused`; callers
//! take turns, and the requests of one caller and priority are sent in order, except that abandoned ones are dropped;
//! nothing is sent before the node has accepted the stream, so a node that refuses it has received no request. No lock
//! is held while a waiter is completed.
//!
//! While the node is overloaded, requests wait here for a place in its [`Window`]. Those of Pipeline streams wait as
//! long as they may, because their streams then read no further operations. All others are refused if they would wait
//! too long.

#[cfg(test)]
mod manual;
#[cfg(test)]
mod tests;

use super::pending::{PendingRequest, PendingTable, RoundTrip};
use super::queue::{CallerId, FairQueue};
use super::waiter::{RequestOutcome, RequestWaiter, Wakes};
use crate::admission::{Priority, Window};
use crate::backoff::Backoff;
use crate::metrics::Metrics;
use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_proto::internal::v1::{DataRequest, DataRequests, DataResponses};
use rangedb_service::grpc::Endpoint;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

/// Limits of one message to a node; a single request may exceed the bytes.
const MESSAGE_REQUESTS_MAX: usize = 512;
const MESSAGE_BYTES_SOFT_MAX: usize = 512 << 10;
/// Largest message accepted from a node. A node limits each answer to a few MiB, but a message may contain several.
const ANSWER_BYTES_MAX: usize = 1 << 30;
/// How often expired requests are removed.
const SWEEP_PERIOD: Duration = Duration::from_millis(20);
/// Time limit for connecting and opening the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT_PAUSE_FIRST: Duration = Duration::from_millis(20);
const RECONNECT_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A node that is unreachable for longer than this was probably not just restarted.
const OUTAGE_WARNED_AFTER: Duration = Duration::from_secs(10);
/// A stream that lived this long counts as healthy: the backoff starts again.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

/// One part in this many of a link's capacity is reserved for requests that belong to no Pipeline stream: these fail
/// when the link is full, while streams wait.
const CALLS_PART: usize = 4;

/// Limits of one link.
#[derive(Clone, Copy, Debug)]
pub struct LinkLimits {
    pub requests_max: usize,
    pub bytes_max: usize,
    /// If a node owes answers and sends nothing for this time, the stream is closed.
    pub stall_timeout: Duration,
}

/// The storage node that a link connects to.
pub(super) struct LinkTarget {
    pub(super) address: String,
    pub(super) endpoint: Endpoint,
    pub(super) destination: Destination,
}

/// A request to be sent over a link.
pub struct Submission {
    pub caller: CallerId,
    pub priority: Priority,
    pub request: DataRequest,
    pub waiter: Box<dyn RequestWaiter>,
    pub expires: Instant,
    pub cost_bytes: usize,
}

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error("could not connect")]
    Connect(#[source] tonic::transport::Error),
    #[error("the node did not open the stream in time")]
    OpenTimeout,
    #[error("the stream broke: {0}")]
    Stream(tonic::Status),
    #[error("the node ended the stream")]
    Ended,
    #[error("the node does not answer")]
    Stalled,
}

struct State {
    /// The circuit breaker: false from a failure until the stream is open again.
    accepts: bool,
    up: bool,
    /// The number of the current stream; the output of an older one ends.
    stream: u64,
    table: PendingTable,
    /// By priority.
    queues: [FairQueue; Priority::ALL.len()],
    window: Window,
    /// Requests wait for a place in the window.
    is_held_back: bool,
    /// What this link has added to the gauges of the window's limit and of the requests held back.
    gauges: (i64, i64),
    queued_bytes: usize,
    /// The part of `queued_bytes` that belongs to Pipeline streams.
    queued_pipelined_bytes: usize,
    /// Requests that were removed from the queue because their caller is gone. Their waiters are completed after the
    /// lock is released.
    abandoned: Vec<PendingRequest>,
    last_received: Instant,
}

/// A link, shared by its callers and the task that keeps it connected.
pub struct Link {
    state: Mutex<State>,
    output: AtomicWaker,
    limits: LinkLimits,
    metrics: Arc<Metrics>,
}

impl Link {
    #[must_use]
    pub fn new(limits: LinkLimits, metrics: Arc<Metrics>) -> Arc<Self> {
        let state = State {
            accepts: true,
            up: false,
            stream: 0,
            table: PendingTable::default(),
            queues: Default::default(),
            window: Window::new(limits.requests_max, Instant::now()),
            is_held_back: false,
            gauges: (0, 0),
            queued_bytes: 0,
            queued_pipelined_bytes: 0,
            abandoned: Vec::new(),
            last_received: Instant::now(),
        };
        Arc::new(Self { state: Mutex::new(state), output: AtomicWaker::new(), limits, metrics })
    }

    #[must_use]
    pub fn is_up(&self) -> bool {
        self.state.lock().up
    }

    /// Queues requests under a single lock. A request that cannot be queued ends immediately.
    pub fn submit(&self, batch: impl IntoIterator<Item = Submission>) {
        let mut refused = Vec::new();
        let (mut accepted, mut bytes) = (0_i64, 0_usize);
        let now = Instant::now();
        {
            let mut state = self.state.lock();
            for submission in batch {
                let outcome = if !state.accepts {
                    RequestOutcome::NotSent
                } else if self.is_full(&state, &submission) {
                    RequestOutcome::Overloaded
                } else if would_wait_too_long(&mut state, &submission, now) {
                    self.metrics.refused[submission.priority as usize].inc();
                    RequestOutcome::Refused
                } else {
                    bytes += submission.cost_bytes;
                    accepted += 1;
                    enqueue(&mut state, submission, now);
                    continue;
                };
                refused.push((submission.waiter, outcome));
            }
        }
        if accepted > 0 {
            self.metrics.in_flight.add(accepted);
            self.metrics.queue_bytes.add(to_i64(bytes));
            self.output.wake();
        }
        let mut wakes = Wakes::default();
        for (waiter, outcome) in refused {
            waiter.complete(outcome, &mut wakes);
        }
        wakes.wake_all();
    }

    /// An empty queue accepts one request of any size.
    fn is_full(&self, state: &State, submission: &Submission) -> bool {
        let LinkLimits { requests_max, bytes_max, .. } = self.limits;
        let lacks =
            |queued: usize, most: usize| queued > 0 && queued + submission.cost_bytes > most;
        if state.table.len() >= requests_max || lacks(state.queued_bytes, bytes_max) {
            return true;
        }
        let of_streams = |most: usize| most - most / CALLS_PART;
        submission.caller.is_stream()
            && (state.table.pipelined() >= of_streams(requests_max)
                || lacks(state.queued_pipelined_bytes, of_streams(bytes_max)))
    }

    /// Keeps the link connected until cancelled; then ends all pending requests.
    pub(super) async fn run(self: Arc<Self>, to: LinkTarget, cancel: CancellationToken) {
        let address = &to.address;
        let mut backoff = Backoff::new(RECONNECT_PAUSE_FIRST, RECONNECT_PAUSE_MAX);
        let mut lost: Option<Instant> = None;
        let mut warned = false;
        while !cancel.is_cancelled() {
            let began = Instant::now();
            let error = tokio::select! {
                () = cancel.cancelled() => break,
                error = self.serve(&to) => error,
                error = self.sweep() => error,
            };
            self.close();
            if began.elapsed() > HEALTHY_AFTER {
                backoff.reset();
                (lost, warned) = (None, false);
            }
            // The first failure is logged at info level, a long outage once as a warning, and everything else at
            // debug level.
            if lost.is_none() {
                tracing::info!(address, %error, "lost the stream to a storage node");
            } else if !warned && lost.is_some_and(|lost| lost.elapsed() >= OUTAGE_WARNED_AFTER) {
                warned = true;
                tracing::warn!(address, %error, "storage node stays unreachable");
            } else {
                tracing::debug!(address, %error, "storage node is still unreachable");
            }
            lost.get_or_insert_with(Instant::now);
            tokio::select! {
                () = cancel.cancelled() => break,
                () = tokio::time::sleep(backoff.pause()) => {}
            }
        }
        self.close();
    }

    async fn serve(self: &Arc<Self>, to: &LinkTarget) -> LinkError {
        let opened = tokio::time::timeout(OPEN_TIMEOUT, async {
            let channel = to.endpoint.connect().await.map_err(LinkError::Connect)?;
            let mut client = NodeClient::with_interceptor(channel, to.destination)
                .max_decoding_message_size(ANSWER_BYTES_MAX);
            let answers = client.data(self.open()).await.map_err(LinkError::Stream)?;
            Ok(answers.into_inner())
        });
        let mut answers = match opened.await {
            Ok(Ok(answers)) => answers,
            Ok(Err(error)) => return error,
            Err(_) => return LinkError::OpenTimeout,
        };
        {
            let mut state = self.state.lock();
            state.accepts = true;
            state.up = true;
            state.last_received = Instant::now();
        }
        self.output.wake();
        self.metrics.node_streams_up.inc();
        tracing::info!("stream to a storage node is up");
        loop {
            match answers.message().await {
                Ok(Some(message)) => self.receive(message),
                Ok(None) => return LinkError::Ended,
                Err(status) => return LinkError::Stream(status),
            }
        }
    }

    /// Starts a new output stream, which ends the previous one.
    fn open(self: &Arc<Self>) -> LinkOutput {
        let mut state = self.state.lock();
        state.stream += 1;
        LinkOutput { link: Arc::clone(self), stream: state.stream }
    }

    fn receive(&self, message: DataResponses) {
        let mut ended = Vec::with_capacity(message.responses.len());
        let is_held_back = {
            let mut state = self.state.lock();
            let now = Instant::now();
            state.last_received = now;
            if let Some(percent) = message.pressure_percent {
                state.window.record_pressure(percent);
            }
            for response in message.responses {
                // The request may have expired before its answer arrived.
                if let Some(pending) = state.table.remove(response.tag) {
                    pending.record_answer(&mut state.window, response.result.as_ref(), now);
                    ended.push((pending, RequestOutcome::Answered(response.result)));
                }
            }
            state.is_held_back
        };
        if is_held_back {
            self.output.wake();
        }
        self.complete_all(ended);
    }

    /// Ends expired requests. Returns if the node seems to have stalled.
    async fn sweep(&self) -> LinkError {
        let mut ticks = tokio::time::interval(SWEEP_PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let now = ticks.tick().await;
            let (expired, last_received, up, is_held_back) = {
                let mut state = self.state.lock();
                remove_ended(&mut state);
                self.update_gauges(&mut state);
                if state.table.is_empty() {
                    continue;
                }
                let expired = state.table.take_expired(now);
                expired.iter().for_each(|it| it.record_timeout(&mut state.window, now));
                (expired, state.last_received, state.up, state.is_held_back)
            };
            if expired.is_empty() {
                continue;
            }
            let unanswered = expired.iter().any(|pending| pending.request.is_none());
            // They have left their places in the window.
            self.output.wake();
            self.complete_all(expired.into_iter().map(|pending| {
                let outcome = pending.outcome_if_expired(is_held_back);
                (pending, outcome)
            }));
            if up && unanswered && now.duration_since(last_received) > self.limits.stall_timeout {
                return LinkError::Stalled;
            }
        }
    }

    /// Opens the circuit breaker, and ends all pending requests.
    fn close(&self) {
        let (ended, was_up) = {
            let mut state = self.state.lock();
            state.accepts = false;
            state.stream += 1;
            state.queues.iter_mut().for_each(FairQueue::clear);
            state.is_held_back = false;
            let was_up = std::mem::take(&mut state.up);
            self.update_gauges(&mut state);
            (state.table.take_all(), was_up)
        };
        if was_up {
            self.metrics.node_streams_up.dec();
            self.metrics.node_streams_broken.inc();
        }
        // Wakes the output of the old stream, so that it ends.
        self.output.wake();
        self.complete_all(ended.into_iter().map(|pending| {
            let outcome = pending.outcome_if_broken();
            (pending, outcome)
        }));
    }

    fn update_gauges(&self, state: &mut State) {
        let queued = || state.queues.iter().map(FairQueue::len).sum::<usize>();
        let held_back = if state.is_held_back { queued() } else { 0 };
        let limit = if state.up { state.window.limit() } else { 0 };
        let old = std::mem::replace(&mut state.gauges, (to_i64(limit), to_i64(held_back)));
        self.metrics.window_requests.add(state.gauges.0 - old.0);
        self.metrics.held_back.add(state.gauges.1 - old.1);
    }

    fn complete_all(&self, ended: impl IntoIterator<Item = (PendingRequest, RequestOutcome)>) {
        let mut wakes = Wakes::default();
        let (mut count, mut unsent_bytes, mut of_streams) = (0_i64, 0_usize, 0_usize);
        for (pending, outcome) in ended {
            count += 1;
            if pending.request.is_some() {
                unsent_bytes += pending.cost_bytes;
                of_streams += if pending.is_pipelined() { pending.cost_bytes } else { 0 };
            }
            pending.waiter.complete(outcome, &mut wakes);
        }
        self.metrics.in_flight.sub(count);
        if unsent_bytes > 0 {
            self.metrics.queue_bytes.sub(to_i64(unsent_bytes));
            let mut state = self.state.lock();
            state.queued_bytes -= unsent_bytes;
            state.queued_pipelined_bytes -= of_streams;
        }
        wakes.wake_all();
    }
}

/// True if the request would wait too long, for a place in the window or for the connection to take what is before it.
fn would_wait_too_long(state: &mut State, submission: &Submission, now: Instant) -> bool {
    let Submission { caller, priority, expires, .. } = *submission;
    if caller.is_stream() || priority == Priority::System {
        return false;
    }
    let queue = &state.queues[priority as usize];
    let (callers, (waiting, first)) = (queue.callers(), queue.of_caller(caller));
    // The first one may have expired in the queue.
    let since = first.and_then(|tag| state.table.get_mut(tag).map(|pending| pending.since));
    let wait = since.map_or(Duration::MAX, |since| now.saturating_duration_since(since));
    state.window.refuses(waiting, callers, wait, expires.saturating_duration_since(now))
}

/// Removes the tags of ended requests from the queues, if they are many.
fn remove_ended(state: &mut State) {
    let State { queues, table, .. } = state;
    let tags_max = 2 * table.len();
    for queue in queues.iter_mut().filter(|queue| queue.len() > tags_max) {
        queue.retain(|tag| table.get_mut(tag).is_some());
    }
}

fn enqueue(state: &mut State, submission: Submission, now: Instant) {
    if state.table.is_empty() {
        // The stall timeout only counts while an answer is due.
        state.last_received = now;
    }
    state.queued_bytes += submission.cost_bytes;
    if submission.caller.is_stream() {
        state.queued_pipelined_bytes += submission.cost_bytes;
    }
    let Submission { caller, priority, request, waiter, expires, cost_bytes } = submission;
    let tag = state.table.insert(PendingRequest {
        caller,
        priority,
        round_trip: RoundTrip::of_request(&request, priority, cost_bytes),
        request: Some(request),
        since: now,
        waiter,
        expires,
        cost_bytes,
    });
    state.queues[priority as usize].push(caller, tag);
}

/// Removes the next request from the queues; `None` if there is none, or no place for it in the window.
fn next_tag(state: &mut State) -> Option<u64> {
    let [system, normal, batch] = &mut state.queues;
    if let Some(tag) = system.pop() {
        return Some(tag);
    }
    let (in_flight, in_flight_batch) = state.table.in_flight();
    if in_flight >= state.window.limit() {
        return None;
    }
    let next = normal.pop();
    if next.is_some() || in_flight_batch >= state.window.batch_limit() {
        return next;
    }
    batch.pop()
}

fn to_i64(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// The output of one stream, polled by the transport: requests that were queued while it was busy are sent as one
/// message.
struct LinkOutput {
    link: Arc<Link>,
    stream: u64,
}

impl Stream for LinkOutput {
    type Item = DataRequests;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<DataRequests>> {
        let mut state = self.link.state.lock();
        if state.stream != self.stream {
            return Poll::Ready(None);
        }
        // Only the current stream registers its waker; an old one must not take the wake-ups of its successor.
        self.link.output.register(context.waker());
        if !state.up {
            return Poll::Pending;
        }
        let (requests, bytes) = drain(&mut state);
        let abandoned = std::mem::take(&mut state.abandoned);
        drop(state);
        if !abandoned.is_empty() {
            let ended = abandoned.into_iter().map(|pending| (pending, RequestOutcome::NotSent));
            self.link.complete_all(ended);
        }
        if requests.is_empty() {
            return Poll::Pending;
        }
        self.link.metrics.queue_bytes.sub(to_i64(bytes));
        self.link.metrics.node_messages.inc();
        Poll::Ready(Some(DataRequests { requests }))
    }
}

/// Removes the requests of the next message from the queues. From here on they count as sent.
fn drain(state: &mut State) -> (Vec<DataRequest>, usize) {
    let mut requests = Vec::with_capacity(state.table.len().min(MESSAGE_REQUESTS_MAX));
    let (mut bytes, now) = (0, Instant::now());
    state.is_held_back = false;
    while requests.len() < MESSAGE_REQUESTS_MAX && bytes < MESSAGE_BYTES_SOFT_MAX {
        let Some(tag) = next_tag(state) else {
            state.is_held_back = state.queues.iter().any(|queue| !queue.is_empty());
            break;
        };
        // The request may have expired in the queue.
        let Some(pending) = state.table.get_mut(tag) else { continue };
        if pending.waiter.is_abandoned() {
            let abandoned = state.table.remove(tag);
            state.abandoned.extend(abandoned);
            continue;
        }
        let (cost_bytes, is_pipelined) = (pending.cost_bytes, pending.is_pipelined());
        let Some(mut request) = state.table.send(tag, now) else { continue };
        bytes += cost_bytes;
        if is_pipelined {
            state.queued_pipelined_bytes -= cost_bytes;
        }
        request.tag = tag;
        requests.push(request);
    }
    state.queued_bytes -= bytes;
    let (in_flight, in_flight_batch) = state.table.in_flight();
    state.window.record_in_flight(in_flight, in_flight_batch);
    (requests, bytes)
}
