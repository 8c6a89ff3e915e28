//! Lists of operations: the one list of a Share, and the many of a Pipeline.
//!
//! The response is a stream that the transport polls, without a task of its own. It starts the operations of a list
//! together, and sends the results that have finished meanwhile as one message. Each operation is an ordinary call
//! (`operation.rs`), but plain gets first try to share a request to their node (`gets.rs`).
//!
//! Invariants:
//! 1. Each received operation has exactly one result, unless the response is dropped, which cancels the open ones.
//! 2. An operation starts with the memory of a call. While the limits of the stream are reached, the rest of its list
//!    waits, and no further list is read.
//! 3. The response to a Share never ends with an error, which would say that nothing was executed.

mod gets;
mod operation;

pub use operation::ListedCall;

use super::KeyValueService;
use super::request_memory::elements_bytes;
use crate::auth::{Caller, caller_of};
use crate::metrics;
use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{self, BoxStream, FuturesUnordered, Stream, StreamExt as _};
use gets::GetGroups;
use operation::{Executor, Finished, Received};
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::v1::{PipelineRequest, PipelineResponse};
use rangedb_service::calls::{
    CALL_BYTES, CallReservation, RequestReservation, ResponseReservation, SMALL_BYTES_MAX,
};
use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::task::{coop, yield_now};
use tokio::time::{Instant, Sleep, sleep_until, timeout};
use tonic::{Request, Response, Status, Streaming};

/// Operations that start at a time. Each such step counts as one unit of the task's cooperative budget.
const STEP_OPERATIONS_MAX: usize = 256;
/// A message ends with the result that reaches this size.
const MESSAGE_BYTES_SOFT_MAX: u64 = 1 << 20;
/// How often the results of one message wait for the other runnable tasks.
const YIELDS_MAX: u8 = 4;
/// Up to this size, the decoded form of a list is covered by the memory of its request.
const DECODED_BYTES_FREE: u64 = CALL_BYTES / 2;
/// So many operations of a Pipeline may be open while no memory is spare.
const PIPELINE_OPERATIONS_MIN: usize = 16;
/// How often the caller of an idle Pipeline is checked.
const CALLER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub type ResultStream = BoxStream<'static, Result<PipelineResponse, Status>>;
type Lists = BoxStream<'static, Result<PipelineRequest, Status>>;

/// Limits of one Share or Pipeline.
#[derive(Clone, Copy, Debug)]
pub struct PipelineLimits {
    pub operations_max: usize,
    pub bytes_max: u64,
}

/// What a running future leaves behind.
#[expect(clippy::large_enum_variant, reason = "a box for each result would cost more")]
enum Ended {
    One(Finished),
    /// The gets of a group that were answered, and those that must run as calls of their own.
    Group(Vec<Finished>, Vec<Received>),
}

/// The server's half of one Share or Pipeline.
struct Operations {
    executor: Arc<Executor>,
    caller: Caller,
    /// `None` after the last list.
    lists: Option<Lists>,
    /// The error that follows the last result.
    end: Option<Status>,
    /// Memory that the server has reserved for received lists; `None` without a server.
    received: Option<RequestReservation>,
    backlog: VecDeque<Received>,
    running: FuturesUnordered<BoxFuture<'static, Ended>>,
    results: VecDeque<Finished>,
    yields: u8,
    /// Results that would delay the small ones behind them, and the time until which they yield to these.
    large_results: VecDeque<Finished>,
    large_due: Option<Pin<Box<Sleep>>>,
    /// The operations from their start until their results are sent, and their memory.
    open: usize,
    open_bytes: u64,
    response: ResponseReservation,
}

pub fn share(
    service: &KeyValueService,
    request: Request<PipelineRequest>,
) -> Result<Response<ResultStream>, Failure> {
    metrics::SHARE_REQUESTS.inc();
    let mut operations = Operations::new(service, &request, false)?;
    operations.receive(request.into_inner())?;
    Ok(operations.into_response())
}

pub fn pipeline(
    service: &KeyValueService,
    request: Request<Streaming<PipelineRequest>>,
) -> Result<Response<ResultStream>, Failure> {
    let mut operations = Operations::new(service, &request, true)?;
    metrics::PIPELINE_STREAMS.inc();
    // An empty list wakes an idle stream, so that it ends when its caller's credentials do.
    let lists = stream::unfold(request.into_inner(), async |mut lists| {
        let next = timeout(CALLER_CHECK_INTERVAL, lists.next()).await;
        Some((next.unwrap_or(Some(Ok(PipelineRequest::default())))?, lists))
    });
    // A gateway that stops finishes the received operations, and the client sends further ones to another gateway.
    operations.lists = Some(lists.take_until(service.stop.clone().cancelled_owned()).boxed());
    Ok(operations.into_response())
}

impl Operations {
    fn new<T>(
        service: &KeyValueService,
        request: &Request<T>,
        is_pipeline: bool,
    ) -> Result<Self, Failure> {
        Ok(Self {
            caller: caller_of(
                request.extensions(),
                if is_pipeline { "Pipeline" } else { "Share" },
            )?,
            executor: Arc::new(Executor::new(service, request.metadata(), is_pipeline)),
            lists: None,
            end: None,
            received: request.extensions().get::<RequestReservation>().cloned(),
            backlog: VecDeque::new(),
            running: FuturesUnordered::new(),
            results: VecDeque::new(),
            yields: 0,
            large_results: VecDeque::new(),
            large_due: None,
            open: 0,
            open_bytes: 0,
            response: ResponseReservation::of_stream(),
        })
    }

    fn into_response(self) -> Response<ResultStream> {
        let reservation = self.response.clone();
        let mut response = Response::new(self.boxed());
        response.extensions_mut().insert(reservation);
        response
    }

    /// Adds the operations of a list to the backlog.
    fn receive(&mut self, PipelineRequest { operations }: PipelineRequest) -> Result<(), Failure> {
        if operations.is_empty() {
            return Ok(());
        }
        metrics::PIPELINE_MESSAGES_IN.inc();
        metrics::PIPELINE_OPERATIONS.inc_by(operations.len() as u64);
        let mut memory = self.received.as_ref().map(RequestReservation::take).unwrap_or_default();
        let decoded = operations.iter().map(elements_bytes).sum::<u64>()
            + (operations.len() * size_of::<Received>()) as u64;
        let wanted = memory.bytes() + decoded.saturating_sub(DECODED_BYTES_FREE);
        self.executor.service.dispatcher.memory.try_grow(&mut memory, wanted)?;
        let (memory, now) = (Arc::new(memory), Instant::now());
        let receive = |operation| self.executor.receive(operation, Arc::clone(&memory), now);
        self.backlog.extend(operations.into_iter().map(receive));
        Ok(())
    }

    /// Reads the next list of a Pipeline, if it has arrived and can be started. Returns whether it did.
    fn read_list(&mut self, context: &mut Context<'_>) -> bool {
        let has_room = self.backlog.is_empty() && self.has_room();
        let Some(lists) = self.lists.as_mut().filter(|_| has_room) else { return false };
        let Poll::Ready(next) = lists.poll_next_unpin(context) else { return false };
        match next.map(|list| Ok(self.receive(list?)?)) {
            Some(Ok(())) => {}
            ended => (self.lists, self.end) = (None, ended.and_then(Result::err)),
        }
        true
    }

    fn has_room(&self) -> bool {
        let PipelineLimits { operations_max, bytes_max } = self.executor.service.limits.pipeline;
        self.open == 0
            || (self.open < operations_max
                && self.open_bytes < bytes_max
                && !self.executor.is_held_back())
    }

    /// Starts a step of the backlog. Returns whether an operation has left it.
    fn start(&mut self) -> bool {
        // The credentials may have expired or been revoked since the last step.
        let refusal = self.caller.renew().err();
        if let Some(failure) = &refusal
            && self.lists.take().is_some()
        {
            self.end = Some(failure.clone().into());
        }
        let (executor, mut groups) = (Arc::clone(&self.executor), GetGroups::default());
        let mut started = 0;
        while started < STEP_OPERATIONS_MAX
            && self.has_room()
            && let Some(received) = self.backlog.pop_front()
        {
            let bytes = received.bytes;
            if let Some(failure) = &refusal {
                self.results.push_back(received.failed(failure));
            } else if let Some(received) = groups.add(&executor, &self.caller, received) {
                match self.reserve_call() {
                    Some(Ok(memory)) => {
                        let call = Arc::clone(&executor).run(self.caller.clone(), received, memory);
                        self.running.push(coop::unconstrained(call.map(Ended::One)).boxed());
                    }
                    Some(Err(failure)) => self.results.push_back(received.failed(&failure)),
                    // A separate call counts in its caller's share of the calls, and does not wait for this list.
                    None if !executor.is_pipeline => self.results.push_back(received.alone()),
                    None => {
                        self.backlog.push_front(received);
                        break;
                    }
                }
            }
            (self.open, self.open_bytes) = (self.open + 1, self.open_bytes + bytes);
            started += 1;
        }
        for group in groups.0 {
            let read = group.read(Arc::clone(&executor));
            self.running.push(read.map(|(found, rest)| Ended::Group(found, rest)).boxed());
        }
        started > 0
    }

    /// The memory of one call; `None` if it cannot start beside the open operations. Only the first ones may take memory
    /// that is not spare, so that long lists leave enough for other callers.
    fn reserve_call(&self) -> Option<Result<CallReservation, Failure>> {
        let (memory, mut reserved) =
            (&self.executor.service.dispatcher.memory, CallReservation::default());
        if self.open >= if self.executor.is_pipeline { PIPELINE_OPERATIONS_MIN } else { 1 } {
            return memory.try_grow_spare(&mut reserved, CALL_BYTES).then_some(Ok(reserved));
        }
        Some(memory.try_grow(&mut reserved, CALL_BYTES).map(|()| reserved).map_err(Failure::from))
    }

    /// Takes what the running operations have finished. Returns whether any has.
    fn collect(&mut self, context: &mut Context<'_>) -> bool {
        let mut has_ended = false;
        while let Poll::Ready(Some(ended)) = self.running.poll_next_unpin(context) {
            has_ended = true;
            match ended {
                Ended::One(finished) if finished.result_bytes > SMALL_BYTES_MAX => {
                    self.large_results.push_back(finished);
                }
                Ended::One(finished) => self.results.push_back(finished),
                Ended::Group(found, rest) => {
                    self.results.extend(found);
                    for received in rest.into_iter().rev() {
                        (self.open, self.open_bytes) =
                            (self.open - 1, self.open_bytes - received.bytes);
                        self.backlog.push_front(received);
                    }
                }
            }
        }
        has_ended
    }

    /// The results that are sent next: the small ones, and a large one whose turn has come.
    fn take_message(&mut self, context: &mut Context<'_>) -> Option<PipelineResponse> {
        if let Some(first) = self.large_results.front() {
            let due = self.large_due.get_or_insert_with(|| Box::pin(sleep_until(first.due)));
            if self.running.is_empty() || due.poll_unpin(context).is_ready() {
                self.results.extend(self.large_results.pop_front());
            }
        }
        let (mut results, mut bytes) = (Vec::with_capacity(self.results.len()), 0);
        let mut memory = CallReservation::default();
        while bytes < MESSAGE_BYTES_SOFT_MAX
            && let Some(finished) = self.results.pop_front()
        {
            (self.open, self.open_bytes) = (self.open - 1, self.open_bytes - finished.bytes);
            bytes += finished.result_bytes;
            memory.merge(finished.memory);
            results.push(finished.result);
        }
        (!results.is_empty()).then(|| {
            memory.shrink_to(bytes);
            self.response.add(memory);
            metrics::PIPELINE_MESSAGES_OUT.inc();
            PipelineResponse { results }
        })
    }
}

impl Stream for Operations {
    type Item = Result<PipelineResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            let step = ready!(coop::poll_proceed(context));
            let was_held_back = this.executor.is_held_back();
            let has_started = this.read_list(context) | this.start();
            let has_ended = this.collect(context);
            // Commits that were synced together end in tasks of their own, and the first one wakes the stream. Each
            // further message would cost a write, and shorten the client's next list.
            if has_ended && !this.running.is_empty() && this.yields < YIELDS_MAX {
                this.yields += 1;
                ready!(pin!(yield_now()).poll(context));
            }
            if let Some(message) = this.take_message(context) {
                this.yields = 0;
                step.made_progress();
                return Poll::Ready(Some(Ok(message)));
            }
            if this.open == 0 && this.backlog.is_empty() {
                if this.lists.is_none() {
                    return Poll::Ready(this.end.take().map(Err));
                }
                // No memory is reserved for the room in these.
                (this.backlog, this.results, this.large_results) = Default::default();
            }
            if !has_started && !has_ended && was_held_back == this.executor.is_held_back() {
                return Poll::Pending;
            }
            step.made_progress();
        }
    }
}

impl Drop for Operations {
    fn drop(&mut self) {
        if self.executor.is_pipeline {
            metrics::PIPELINE_STREAMS.dec();
        }
    }
}
