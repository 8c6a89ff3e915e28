//! The public Pipeline stream: many operations per message, results in the order in which they finish.
//!
//! The stream is a state machine polled by the transport, without a task of its own: it decodes, checks and routes all
//! operations of a message and submits them to the nodes at once; results that finished meanwhile are sent as one
//! message.
//!
//! Invariants: each operation has exactly one result; a full stream reads no further input (back-pressure instead of
//! errors), and neither does one whose client reads no results; an operation starts only when memory is reserved for
//! it and for the value it is expected to read, and a read whose value is larger starts again;
//! operations end with the stream, except for writes that were sent
//! already.

mod batch;
mod results;
mod ticket;
mod waiters;

use super::KeyValueService;
use crate::api::validation;
use crate::auth::Caller;
use crate::metrics;
use batch::RequestBatch;
use futures::Stream;
use futures::future::{BoxFuture, FutureExt as _};
use rangedb_gateway_core::admission::Requester;
use rangedb_gateway_core::dispatch::Operation;
use rangedb_gateway_core::errors::Failure;
use rangedb_host::SystemRandom;
use rangedb_proto::v1::pipeline_operation::Operation as WireOperation;
use rangedb_proto::v1::{PipelineOperation, PipelineRequest, PipelineResponse, RequestContext};
use rangedb_service::calls::{
    CallMemoryExhausted, CallReservation, RESERVATION_TIMEOUT, RequestReservation,
    ResponseReservation, SMALL_BYTES_MAX,
};
use rangedb_service::traces::{self, CallerTrace};
use rangedb_types::Random as _;
use rangedb_types::Timestamp;
use rangedb_types::limits::KEY_BYTES_MAX;
use results::{DeferredReads, ResultBuffer};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use ticket::{OPERATION_OVERHEAD_BYTES, OperationTicket};
use tokio::task::coop;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{Request, Status, Streaming};
use waiters::StreamContext;

/// A stream is limited to a share of the memory for large answers, so that at least this many full streams fit in it.
const FULL_STREAMS_MIN: u64 = 8;
/// Memory that a busy stream reserves at a time.
const RESERVATION_STEP_BYTES: u64 = 256 << 10;
/// Starting this many operations counts as one unit of the task's cooperative budget.
const OPERATIONS_PER_STEP: usize = 16;

/// How often the caller of an idle stream is checked.
const CALLER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Limits of one stream.
#[derive(Clone, Copy, Debug)]
pub struct PipelineLimits {
    pub operations_max: usize,
    pub bytes_max: usize,
    pub request_timeout: Duration,
}

/// The state of the client's half of the stream.
enum InputState {
    Open,
    /// Ended, with the status that follows the last result.
    Ended(Option<Status>),
}

/// The server's half of one stream.
pub struct PipelineStream {
    requests: Streaming<PipelineRequest>,
    input: InputState,
    /// Operations of the last message that have not started yet.
    backlog: std::vec::IntoIter<PipelineOperation>,
    /// Reads that start again, before the backlog.
    deferred: DeferredReads,
    context: Arc<StreamContext>,
    limits: PipelineLimits,
    caller: Caller,
    /// Wakes an idle stream, so that it ends when its caller's credentials do.
    caller_check: Interval,
    /// Memory reserved by the server for received messages, until this stream takes it over; `None` without a server.
    received: Option<RequestReservation>,
    /// The memory reserved for the results that the stream returns.
    pub response_reservation: ResponseReservation,
    /// A reservation that the stream is waiting for.
    pending_memory: Option<BoxFuture<'static, Result<CallReservation, CallMemoryExhausted>>>,
    stopped: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl PipelineStream {
    pub fn new(
        requests: Request<Streaming<PipelineRequest>>,
        caller: Caller,
        service: &KeyValueService,
    ) -> Self {
        let (dispatcher, limits) = (Arc::clone(&service.dispatcher), service.limits.pipeline);
        metrics::PIPELINE_STREAMS.inc();
        let bytes_max = usize::try_from(dispatcher.memory.large_bytes_max() / FULL_STREAMS_MIN);
        let bytes_max = limits.bytes_max.min(bytes_max.unwrap_or(usize::MAX));
        let limits = PipelineLimits { bytes_max, ..limits };
        let mut caller_check = interval(CALLER_CHECK_INTERVAL);
        caller_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let context = StreamContext {
            id: SystemRandom.next_u64(),
            ended: dispatcher.cancel.child_token(),
            dispatcher,
            priority: Requester::current().priority,
            caller_trace: CallerTrace::of_call(requests.metadata().as_ref()),
            results: ResultBuffer::default(),
        };
        Self {
            received: requests.extensions().get::<RequestReservation>().cloned(),
            requests: requests.into_inner(),
            input: InputState::Open,
            backlog: Vec::new().into_iter(),
            deferred: DeferredReads::new(),
            context: Arc::new(context),
            limits,
            caller,
            caller_check,
            response_reservation: ResponseReservation::of_stream(),
            pending_memory: None,
            stopped: Box::pin(service.stop.clone().cancelled_owned()),
        }
    }

    /// Receives and starts operations while there is capacity.
    fn advance(&mut self, context: &mut Context<'_>) {
        let PipelineLimits { operations_max, bytes_max, .. } = self.limits;
        loop {
            let free = self.context.results.free_operations(operations_max, bytes_max);
            if free == 0 {
                return;
            }
            // The credentials may have expired or been revoked since the last operations were started.
            if let Err(failure) = self.caller.renew() {
                self.backlog = Vec::new().into_iter();
                if matches!(self.input, InputState::Open) {
                    self.input = InputState::Ended(Some(failure.into()));
                }
            }
            if self.deferred.is_empty() {
                self.deferred = self.context.results.take_deferred();
            }
            let expected = self.context.results.expected_bytes();
            if let Some(answer_bytes) = self.next_answer_bytes(expected) {
                if !coop::has_budget_remaining() {
                    context.waker().wake_by_ref();
                    return;
                }
                let Poll::Ready(memory) = self.poll_memory(answer_bytes, context) else { return };
                let started = self.start(free, memory, expected);
                for _ in 0..started / OPERATIONS_PER_STEP {
                    let Poll::Ready(step) = coop::poll_proceed(context) else { break };
                    step.made_progress();
                }
                continue;
            }
            self.context.results.end_backlog();
            if !matches!(self.input, InputState::Open) {
                return;
            }
            match Pin::new(&mut self.requests).poll_next(context) {
                Poll::Ready(Some(Ok(message))) => {
                    metrics::PIPELINE_MESSAGES_IN.inc();
                    metrics::PIPELINE_OPERATIONS.inc_by(message.operations.len() as u64);
                    self.backlog = message.operations.into_iter();
                    let reservation =
                        self.received.as_ref().map(RequestReservation::take).unwrap_or_default();
                    let bytes = usize::try_from(reservation.bytes()).unwrap_or(usize::MAX);
                    self.context.results.add_reservation(reservation, bytes);
                }
                Poll::Ready(Some(Err(status))) => self.input = InputState::Ended(Some(status)),
                Poll::Ready(None) => self.input = InputState::Ended(None),
                Poll::Pending => return,
            }
        }
    }

    /// The memory for the answer to the operation that starts next; `None` if none waits.
    fn next_answer_bytes(&self, expected: usize) -> Option<usize> {
        match self.deferred.front() {
            Some((ticket, _)) if ticket.answer_bytes > 0 => Some(ticket.answer_bytes),
            Some(_) => Some(expected),
            None => {
                self.backlog.as_slice().first().map(|next| ticket::answer_bytes(next, expected))
            }
        }
    }

    /// Waits for memory. Returns the bytes available to operations that start now: enough for at least the next one.
    fn poll_memory(
        &mut self,
        answer_bytes: usize,
        context: &mut Context<'_>,
    ) -> Poll<Result<usize, CallMemoryExhausted>> {
        let Self { context: stream, pending_memory, .. } = self;
        let one = OPERATION_OVERHEAD_BYTES + KEY_BYTES_MAX + answer_bytes;
        let memory = &stream.dispatcher.memory;
        let all = (self.backlog.len() + self.deferred.len()).saturating_mul(one) as u64;
        loop {
            if let Some(waiting) = pending_memory {
                let reserved = ready!(waiting.as_mut().poll(context));
                *pending_memory = None;
                stream.results.add_reservation(reserved?, 0);
            }
            let (free, held) = stream.results.free_bytes();
            let step = RESERVATION_STEP_BYTES.max(one as u64);
            if free as u64 >= step.min(all)
                || stream.results.grow(memory, held + step)
                || free >= one
            {
                return Poll::Ready(Ok(stream.results.free_bytes().0));
            }
            if held < SMALL_BYTES_MAX && stream.results.grow(memory, SMALL_BYTES_MAX) {
                continue;
            }
            let memory = memory.clone();
            let deadline = Instant::now() + RESERVATION_TIMEOUT;
            let wait = async move { memory.wait_for(held + one as u64, held, deadline).await };
            *pending_memory = Some(wait.boxed());
        }
    }

    /// Starts up to `count_max` waiting operations within the memory, or refuses them if there is none. Returns their
    /// number.
    fn start(
        &mut self,
        count_max: usize,
        memory: Result<usize, CallMemoryExhausted>,
        expected: usize,
    ) -> usize {
        let (context, now) = (Arc::clone(&self.context), Instant::now());
        let bytes_max = match memory {
            Ok(bytes) => bytes.min(self.limits.bytes_max),
            // The memory of the gateway is too small for the first operation, but maybe not for the others.
            Err(exhausted) if exhausted.is_final() => 0,
            Err(_) => usize::MAX,
        };
        let refusal = memory.err().map(Failure::from);
        let recent = context.dispatcher.timestamps.latest_seen();
        let mut batch = RequestBatch::new(&context, now);
        let (mut count, mut bytes) = (0, 0);
        while let Some(answer_bytes) = self.next_answer_bytes(expected)
            && (count == 0 || (count < count_max && bytes + answer_bytes < bytes_max))
        {
            if let Some((ticket, key)) = self.deferred.pop_front() {
                let ticket = OperationTicket { answer_bytes, ..ticket };
                (count, bytes) = (count + ticket.places(), bytes + ticket.cost_bytes());
                match &refusal {
                    Some(failure) => batch.fail(ticket, failure.clone()),
                    None if ticket.deadline <= now => batch.fail(ticket, Failure::Overloaded),
                    None => batch.get(ticket, key),
                }
            } else if let Some(operation) = self.backlog.next() {
                let mut ticket =
                    OperationTicket::new(&operation, now, self.limits.request_timeout, expected);
                ticket.is_traced = traces::sample(context.caller_trace);
                (count, bytes) = (count + ticket.places(), bytes + ticket.cost_bytes());
                let added = match &refusal {
                    Some(failure) => Err(failure.clone()),
                    None => self.add(&mut batch, ticket, operation, recent),
                };
                if let Err(failure) = added {
                    batch.fail(ticket, failure);
                }
            }
        }
        batch.send();
        count
    }

    /// Checks an operation, and adds it to the batch.
    fn add(
        &self,
        batch: &mut RequestBatch<'_>,
        ticket: OperationTicket,
        operation: PipelineOperation,
        recent: Timestamp,
    ) -> Result<(), Failure> {
        let identity = |context: &Option<RequestContext>| {
            self.context.dispatcher.cluster.history_start.check_retry(context.as_ref())?;
            // Such a gateway is not ready, and cannot write.
            if recent.is_zero() {
                let why = "the gateway has not received a timestamp yet".to_owned();
                return Err(Failure::PlacementUnavailable { why });
            }
            validation::write_identity(context.as_ref(), recent)
        };
        let missing = || Failure::invalid("operation", "the operation is missing or unknown");
        match operation.operation.ok_or_else(missing)? {
            WireOperation::BatchGet(request) => {
                self.caller.authorize_operation(&request)?;
                validation::batch_get(&request)?;
                validation::plain_context(request.context.as_ref())?;
                batch.alone(&ticket).run_batch_get(ticket, request.keys);
            }
            WireOperation::Get(request) => {
                self.caller.authorize_operation(&request)?;
                validation::key("get.key", &request.key)?;
                validation::plain_context(request.context.as_ref())?;
                batch.get(ticket, request.key);
            }
            WireOperation::Put(request) => {
                self.caller.authorize_operation(&request)?;
                let put = validation::put("put.key", &request)?;
                batch.write(ticket, Operation::Put(put, identity(&request.context)?));
            }
            WireOperation::Delete(request) => {
                self.caller.authorize_operation(&request)?;
                let delete = validation::delete("delete.key", &request)?;
                batch.write(ticket, Operation::Delete(delete, identity(&request.context)?));
            }
            WireOperation::Increment(request) => {
                self.caller.authorize_operation(&request)?;
                let increment = validation::increment("increment.key", &request)?;
                batch.write(ticket, Operation::Increment(increment, identity(&request.context)?));
            }
        }
        Ok(())
    }
}

impl Stream for PipelineStream {
    type Item = Result<PipelineResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        this.context.results.stream.register(context.waker());
        if matches!(this.input, InputState::Open) && this.stopped.as_mut().poll(context).is_ready()
        {
            // The gateway is stopping: received operations are finished, and the client sends further ones to another
            // gateway.
            this.input = InputState::Ended(None);
        }
        while this.caller_check.poll_tick(context).is_ready() {}
        this.advance(context);
        let (results, reservation) = this.context.results.take();
        if !results.is_empty() {
            this.response_reservation.add(reservation);
            metrics::PIPELINE_MESSAGES_OUT.inc();
            return Poll::Ready(Some(Ok(PipelineResponse { results })));
        }
        if this.next_answer_bytes(0).is_some() || !this.context.results.is_idle() {
            return Poll::Pending;
        }
        let InputState::Ended(end) = &mut this.input else { return Poll::Pending };
        Poll::Ready(end.take().map(Err))
    }
}

impl Drop for PipelineStream {
    fn drop(&mut self) {
        self.context.results.abandon();
        self.context.ended.cancel();
        metrics::PIPELINE_STREAMS.dec();
    }
}
