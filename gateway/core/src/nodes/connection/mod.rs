//! One connection to one storage node: a bidirectional stream with many requests in flight.
//!
//! Invariants: every accepted request ends with exactly one [`RequestOutcome`]; one that was never passed to the stream
//! ends with `NotSent`, `Overloaded` or `Refused`; callers take turns, and the requests of one caller, priority and
//! size are sent in order, except that abandoned ones are dropped; nothing is sent before the node has accepted the
//! stream, so a node that refuses it has received no request. No lock is held while a waiter is completed.
//!
//! While the node is overloaded, requests wait here for a place in its [`Window`]. They are refused if they would
//! wait too long. Reads with large answers take turns in queues of their own, so that small answers wait behind few of
//! them. The queues have no limit of their own: the memory of a request is reserved before it gets here.
//!
//! While the node is silent ([`Liveness`]), requests that another node can answer end at once. The others wait until
//! their range is known to have another leader.

#[cfg(test)]
mod manual;
#[cfg(test)]
mod tests;

use super::liveness::Liveness;
use super::pending::{PendingRequest, PendingTable, Submission, needs_leader};
use super::waiter::{RequestOutcome, RequestWaiter, complete_all};
use crate::admission::{BulkPacer, CALLS_MIN, CallerId, FairQueue, Priority, Window};
use crate::backoff::Backoff;
use crate::metrics;
use futures::task::AtomicWaker;
use futures::{Stream, StreamExt as _};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use rangedb_host::poll_pause;
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_proto::internal::v1::{DataRequest, DataRequests, DataResponses};
use rangedb_service::grpc::Endpoint;
use rangedb_service::server::{DirectCalls, after_other_tasks};
use rangedb_types::RangeId;
use rangedb_types::limits::VALUE_BYTES_MAX;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{self, Channel};
use tower::ServiceExt as _;
use tower::util::BoxService;

/// Limits of one message to a node; a single request may exceed the bytes.
const MESSAGE_REQUESTS_MAX: usize = 512;
const MESSAGE_BYTES_SOFT_MAX: usize = 512 << 10;
/// Largest message accepted from a node. A node limits each answer to a few MiB, but a message may contain several.
const ANSWER_BYTES_MAX: usize = 1 << 30;
/// No further read with a large answer is sent while the limits of the outstanding large answers add up to this size.
const LARGE_ANSWERS_BYTES: u64 = VALUE_BYTES_MAX as u64;
/// An HTTP/2 frame of this size is taken for a part of a large message.
const PART_BYTES_MIN: usize = 8 << 10;
/// Requests that one caller may send in a row.
const TURN_REQUESTS: usize = 32;
/// A caller's further requests are refused while its oldest has waited this long.
const WAIT_MAX: Duration = Duration::from_millis(200);
/// Prewrites may queue longer than other requests, because refusing one wastes the transaction's prewrites in other
/// ranges.
const PREWRITE_WAIT_MAX: Duration = Duration::from_secs(1);
/// How often expired requests are removed.
const SWEEP_PERIOD: Duration = Duration::from_millis(20);
/// After this many sweeps without a request they pause until the next one, or for this time, which keeps the gauges current.
const IDLE_SWEEPS_MAX: u8 = 2;
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// Time limit for connecting and opening the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT_PAUSE_FIRST: Duration = Duration::from_millis(20);
const RECONNECT_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A node that is unreachable for longer than this was probably not just restarted.
const OUTAGE_WARNED_AFTER: Duration = Duration::from_secs(10);
/// A stream that lived this long counts as healthy: the backoff starts again.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

/// The storage node that a connection connects to.
#[derive(Clone)]
pub(super) struct ConnectionTarget {
    pub(super) address: String,
    pub(super) endpoint: Endpoint,
    pub(super) destination: Destination,
    /// Used instead of `endpoint` if the node is in this process.
    pub(super) direct: DirectCalls,
}

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error("could not connect")]
    Connect(#[source] transport::Error),
    #[error("the node did not open the stream in time")]
    OpenTimeout,
    #[error("the stream broke: {0}")]
    Stream(tonic::Status),
    #[error("the node ended the stream")]
    Ended,
    #[error("the node does not answer")]
    Stalled,
}

#[derive(Default)]
struct State {
    /// The circuit breaker: false from a failure until the stream is open again.
    accepts: bool,
    up: bool,
    /// The generation of the current stream. The request stream of an older generation ends when it is next polled.
    stream: u64,
    table: PendingTable,
    /// Two queues for each priority: one for requests with small answers, and one for requests with large answers.
    queues: [[FairQueue<TURN_REQUESTS>; 2]; Priority::ALL.len()],
    window: Window,
    bulk: BulkPacer,
    /// True while queued requests wait for a place in the window.
    is_held_back: bool,
    /// This connection's last contribution to each gauge of [`Connection::update_gauges`]. All connections share the
    /// gauges, so an update adds only the difference.
    gauges: [usize; 4],
    liveness: Liveness,
    idle_sweeps: u8,
}

/// A connection, shared by its callers and the task that keeps it connected.
pub struct Connection {
    state: Mutex<State>,
    output: AtomicWaker,
    resume_sweeps: Notify,
    /// If the node owes answers and sends nothing for this time, the stream is closed.
    stall_timeout: Duration,
}

impl Connection {
    pub fn new(stall_timeout: Duration) -> Arc<Self> {
        let state = State { accepts: true, ..State::default() };
        let (state, output) = (Mutex::new(state), AtomicWaker::new());
        Arc::new(Self { state, output, resume_sweeps: Notify::new(), stall_timeout })
    }

    /// False from a failure until the stream is open again.
    pub(super) fn accepts(&self) -> bool {
        self.state.lock().accepts
    }

    pub fn is_up(&self) -> bool {
        self.state.lock().up
    }

    /// True if the stream is open, and the node is not silent.
    pub(crate) fn is_answering(&self, now: Instant) -> bool {
        let state = self.state.lock();
        state.up && !state.liveness.is_silent(now)
    }

    /// Applies the node's rate limit for bulk writes: see [`BulkPacer::try_admit`].
    pub(super) fn try_admit_bulk(&self, bytes: u64, now: Instant) -> Result<(), Duration> {
        self.state.lock().bulk.try_admit(bytes, now)
    }

    /// Queues a request. One that cannot be queued ends immediately.
    pub fn submit(&self, submission: Submission, waiter: RequestWaiter, now: Instant) {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.idle_sweeps) >= IDLE_SWEEPS_MAX {
            self.resume_sweeps.notify_one();
        }
        let is_silent = state.liveness.is_silent(now);
        let outcome = if !state.accepts || (is_silent && !needs_leader(&submission.request)) {
            RequestOutcome::NotSent
        } else if would_wait_too_long(&mut state, &submission, now) {
            metrics::REFUSED[submission.priority as usize].inc();
            RequestOutcome::Refused
        } else {
            let Submission { caller, priority, .. } = submission;
            let is_large = submission.large_answer_bytes() > 0;
            let tag = state.table.insert(submission, waiter, now);
            state.queues[priority as usize][usize::from(is_large)].push(caller, tag);
            drop(state);
            return self.output.wake();
        };
        drop(state);
        complete_all([(waiter, outcome)]);
    }

    /// The ranges with pending requests if the node has stopped answering; otherwise none.
    pub fn ranges_in_silence(&self, now: Instant) -> BTreeSet<RangeId> {
        let state = self.state.lock();
        if state.liveness.is_silent(now) { state.table.ranges().collect() } else { BTreeSet::new() }
    }

    /// If the node is silent, ends the requests of ranges that other nodes lead now, as if they had expired.
    pub fn give_up(&self, ranges: &BTreeSet<RangeId>, now: Instant) {
        let mut state = self.state.lock();
        if !state.liveness.is_silent(now) {
            return;
        }
        let ended = state.table.take_if(|it| it.range_id.is_some_and(|id| ranges.contains(&id)));
        if ended.iter().any(PendingRequest::is_sent) {
            state.liveness.record_unanswered();
        }
        drop(state);
        self.output.wake();
        complete_all(ended.into_iter().map(|it| it.end_expired(false)));
    }

    /// Keeps the connection connected until cancelled; then ends all pending requests.
    pub(super) async fn run(self: Arc<Self>, to: ConnectionTarget, cancel: CancellationToken) {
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
            cancel.run_until_cancelled(tokio::time::sleep(backoff.pause())).await;
        }
        self.close();
    }

    async fn serve(self: &Arc<Self>, to: &ConnectionTarget) -> ConnectionError {
        let opened = tokio::time::timeout(OPEN_TIMEOUT, async {
            if let Some(data) = to.direct.method::<DataRequests, DataResponses>(&to.address) {
                return data
                    .call(to.destination, self.open())
                    .await
                    .map_err(ConnectionError::Stream);
            }
            let channel = to.endpoint.connect().await.map_err(ConnectionError::Connect)?;
            let mut client =
                NodeClient::with_interceptor(self.observe_parts(channel), to.destination)
                    .max_decoding_message_size(ANSWER_BYTES_MAX);
            let requests = after_other_tasks(self.open());
            let answers = client.data(requests).await.map_err(ConnectionError::Stream)?;
            Ok(answers.into_inner().boxed())
        });
        let mut answers = match opened.await {
            Ok(Ok(answers)) => answers,
            Ok(Err(error)) => return error,
            Err(_) => return ConnectionError::OpenTimeout,
        };
        {
            let mut state = self.state.lock();
            state.accepts = true;
            state.up = true;
        }
        self.output.wake();
        metrics::NODE_STREAMS_UP.inc();
        tracing::info!("stream to a storage node is up");
        loop {
            match answers.next().await.transpose() {
                Ok(Some(message)) => self.receive(message),
                Ok(None) => return ConnectionError::Ended,
                Err(status) => return ConnectionError::Stream(status),
            }
        }
    }

    /// Records the parts of large messages, which tonic shows only when they are complete.
    fn observe_parts(
        self: &Arc<Self>,
        channel: Channel,
    ) -> BoxService<Request<Body>, Response<Body>, transport::Error> {
        let connection = Arc::clone(self);
        let observe = move |body: Body| {
            Body::new(body.map_frame(move |frame| {
                if frame.data_ref().is_some_and(|data| data.len() >= PART_BYTES_MIN) {
                    connection.state.lock().liveness.record_part(Instant::now());
                }
                frame
            }))
        };
        BoxService::new(channel.map_response(move |response: Response<Body>| response.map(observe)))
    }

    /// Creates the stream of requests that the transport sends to the node. The previous such stream ends.
    fn open(self: &Arc<Self>) -> impl Stream<Item = DataRequests> + Unpin + use<> {
        let mut state = self.state.lock();
        state.stream += 1;
        let (connection, stream) = (Arc::clone(self), state.stream);
        futures::stream::poll_fn(move |context| connection.poll_output(stream, context))
    }

    /// Polled by the transport: requests that were queued while it was busy are sent as one message.
    fn poll_output(&self, stream: u64, context: &Context<'_>) -> Poll<Option<DataRequests>> {
        let mut state = self.state.lock();
        if state.stream != stream {
            return Poll::Ready(None);
        }
        // Only the current stream registers its waker; an old one must not take the wake-ups of its successor.
        self.output.register(context.waker());
        if !state.up || state.queues.iter().flatten().all(FairQueue::is_empty) {
            state.is_held_back = false;
            return Poll::Pending;
        }
        let requests = drain(&mut state, Instant::now());
        drop(state);
        if requests.is_empty() {
            return Poll::Pending;
        }
        metrics::NODE_MESSAGES.inc();
        Poll::Ready(Some(DataRequests { requests }))
    }

    fn receive(&self, message: DataResponses) {
        let mut ended = Vec::with_capacity(message.responses.len());
        let now = Instant::now();
        let is_held_back = {
            let mut state = self.state.lock();
            state.window.record_message(&message);
            state.bulk.record_backlog(message.backlog_percent, now);
            for response in message.responses {
                // The request may have expired before its answer arrived.
                if let Some(pending) = state.table.remove(response.tag) {
                    ended.push((pending.waiter, RequestOutcome::Answered(response.result)));
                }
            }
            let owes_answers = state.table.load().sent > 0;
            state.liveness.record_message(owes_answers, now);
            state.is_held_back
        };
        if is_held_back {
            self.output.wake();
        }
        complete_all(ended);
    }

    /// Ends expired requests. Returns if the node seems to have stalled.
    async fn sweep(&self) -> ConnectionError {
        let mut ticks = tokio::time::interval(SWEEP_PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if self.end_expired(ticks.tick().await) {
                return ConnectionError::Stalled;
            }
            if self.state.lock().idle_sweeps >= IDLE_SWEEPS_MAX {
                tokio::select! {
                    () = self.resume_sweeps.notified() => ticks.reset(),
                    () = poll_pause(IDLE_PAUSE) => {}
                }
            }
        }
    }

    /// Ends the expired requests and, if the node is silent, the requests that do not need the leader. Returns true if
    /// the node seems to have stalled.
    fn end_expired(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        if state.table.len() == 0 && !state.liveness.owes_answers() {
            state.idle_sweeps = state.idle_sweeps.saturating_add(1);
        }
        remove_ended(&mut state);
        self.update_gauges(&mut state);
        let is_silent = state.liveness.is_silent(now);
        // The answer may be arriving, or wait behind one that is. Another attempt would only queue it again.
        let is_receiving = state.liveness.is_receiving(self.stall_timeout, now);
        let end = |it: &PendingRequest| {
            if is_receiving && it.is_sent() { it.deadline } else { it.expires }
        };
        let mut expired = state.table.take_if(|it| end(it) <= now);
        if expired.iter().any(PendingRequest::is_sent) {
            state.liveness.record_unanswered();
        }
        if is_silent {
            expired.extend(state.table.take_if(|it| it.range_id.is_none()));
        }
        let is_stalled = state.liveness.is_stalled(self.stall_timeout, now)
            && state.liveness.is_stalled(self.stall_timeout + state.table.transfer_time(), now);
        let is_held_back = state.is_held_back;
        drop(state);
        if !expired.is_empty() {
            // The expired requests have freed places in the window.
            self.output.wake();
            complete_all(expired.into_iter().map(|it| it.end_expired(is_held_back)));
        }
        is_stalled
    }

    /// Opens the circuit breaker, and ends all pending requests.
    fn close(&self) {
        let (ended, was_up) = {
            let mut state = self.state.lock();
            state.accepts = false;
            state.stream += 1;
            state.queues = Default::default();
            state.liveness = Liveness::default();
            state.window = Window::default();
            state.is_held_back = false;
            let was_up = std::mem::take(&mut state.up);
            let ended = state.table.take_all();
            self.update_gauges(&mut state);
            (ended, was_up)
        };
        if was_up {
            metrics::NODE_STREAMS_UP.dec();
            metrics::NODE_STREAMS_BROKEN.inc();
        }
        // Wake the stream of outgoing requests, so that it notices that it was closed, and ends.
        self.output.wake();
        complete_all(ended.into_iter().map(PendingRequest::end_broken));
    }

    /// Publishes the sizes of this connection's window and queues as metrics. This is done periodically rather than for
    /// each request, to keep the cost off the request path.
    fn update_gauges(&self, state: &mut State) {
        let queued = || state.queues.iter().flatten().map(FairQueue::len).sum::<usize>();
        let held_back = if state.is_held_back { queued() } else { 0 };
        let limit = if state.up { state.window.limit() } else { 0 };
        let values = [limit, held_back, state.table.len(), state.table.load().queued_bytes];
        let gauges = [
            &metrics::WINDOW_REQUESTS,
            &metrics::HELD_BACK,
            &metrics::IN_FLIGHT,
            &metrics::QUEUE_BYTES,
        ];
        for ((gauge, old), new) in gauges.into_iter().zip(&mut state.gauges).zip(values) {
            gauge.add(new as i64 - std::mem::replace(old, new) as i64);
        }
    }
}

/// True if the request should be refused because it would queue for too long, behind a full window or a busy transport.
/// Reads with large answers are never refused here: the memory for their answers already limits their number.
fn would_wait_too_long(state: &mut State, submission: &Submission, now: Instant) -> bool {
    let Submission { caller, priority, expires, .. } = *submission;
    // The gateway's own requests include the renewals of etcd's leases.
    let is_own = caller == CallerId::default();
    if (priority == Priority::Normal && (is_own || state.table.len() < CALLS_MIN))
        || priority == Priority::System
        || submission.is_renewal()
        || submission.large_answer_bytes() > 0
    {
        return false;
    }
    let [queue, _] = &state.queues[priority as usize];
    let (_, Some(first)) = queue.of_caller(caller) else { return false };
    // If the caller's oldest request has already expired in the queue, the wait counts as unbounded.
    let wait = state.table.get_mut(first).map_or(Duration::MAX, |it| now - it.since);
    if submission.is_prewrite() {
        return wait >= PREWRITE_WAIT_MAX.min(expires - now);
    }
    wait >= WAIT_MAX.min(expires - now) || (state.is_held_back && queue.is_full_for(caller))
}

/// Removes the tags of ended requests from each queue that is more than twice as long as the table of pending requests.
fn remove_ended(state: &mut State) {
    let State { queues, table, .. } = state;
    for queue in queues.iter_mut().flatten() {
        queue.compact(table.len(), |tag| table.get_mut(tag).is_some());
    }
}

/// Removes the next request from the queues; `None` if there is none, or no place for it in the window.
fn next_tag(state: &mut State) -> Option<u64> {
    let load = state.table.load();
    let pop = |[small, large]: &mut [FairQueue<TURN_REQUESTS>; 2]| {
        let large = if load.large_answer_bytes < LARGE_ANSWERS_BYTES { large.pop() } else { None };
        large.or_else(|| small.pop())
    };
    let [system, normal, batch] = &mut state.queues;
    if let Some(tag) = pop(system) {
        return Some(tag);
    }
    if !state.window.has_place(load.in_flight) {
        return None;
    }
    let next = pop(normal);
    if next.is_some() || !state.window.has_batch_place(load.in_flight_batch) {
        return next;
    }
    pop(batch)
}

/// Removes the requests of the next message from the queues. From here on they count as sent. Requests whose caller is
/// gone are dropped.
fn drain(state: &mut State, now: Instant) -> Vec<DataRequest> {
    let queued = state.table.len() - state.table.load().sent;
    let mut requests = Vec::with_capacity(queued.min(MESSAGE_REQUESTS_MAX));
    let mut bytes = 0;
    state.is_held_back = false;
    while requests.len() < MESSAGE_REQUESTS_MAX && bytes < MESSAGE_BYTES_SOFT_MAX {
        let Some(tag) = next_tag(state) else {
            state.is_held_back = state.queues.iter().flatten().any(|queue| !queue.is_empty());
            break;
        };
        // The request may have expired in the queue.
        let Some(pending) = state.table.get_mut(tag) else { continue };
        if pending.waiter.is_closed() {
            state.table.remove(tag);
            continue;
        }
        bytes += pending.cost_bytes;
        requests.extend(state.table.send(tag).map(|request| DataRequest { tag, ..request }));
    }
    if !requests.is_empty() {
        state.liveness.record_request(now);
    }
    requests
}
