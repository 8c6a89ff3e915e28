//! Handles the end of the first attempt of Pipeline operations: the result goes to the stream, and an operation that
//! must be retried continues in a task of its own.
//!
//! Owns: the conversion of node answers into results. Must not know: how attempts are sent. Invariant: every
//! operation pushes exactly one result.

use super::results::ResultBuffer;
use crate::admission::Priority;
use crate::api::values::{get_response, get_responses};
use crate::dispatch::{
    AttemptResult, Dispatcher, Execution, Operation, OperationAnswer, ReadOptions, Retry, detached,
    interpret,
};
use crate::errors::Failure;
use crate::metrics::Method;
use crate::nodes::{CallerId, RequestOutcome, RequestWaiter, Wake as _, Wakes};
use crate::operations::batch_get;
use crate::routing::Route;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use rangedb_placement_client::TimestampClient;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::v1::pipeline_result::Result as WireResult;
use rangedb_proto::v1::{BatchGetResponse, DeleteResponse, PutResponse};
use rangedb_service::calls::CallReservation;
use rangedb_service::traces::{self, CallerTrace, TraceSpan};
use rangedb_types::NodeId;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Code;

/// Keys of a failed group that are read again concurrently.
const GROUP_RETRIES_MAX: usize = 32;

/// Memory of an operation without its keys and values.
pub const OPERATION_OVERHEAD_BYTES: usize = 64;
/// A BatchGet with up to this many keys takes one permit.
const FEW_KEYS_MAX: usize = 64;
/// Permits of a BatchGet with more keys.
const MANY_KEYS_PERMITS: u32 = 16;

/// The state shared by the operations of one stream.
pub struct StreamContext {
    pub dispatcher: Arc<Dispatcher>,
    /// The priority of the stream.
    pub priority: Priority,
    /// Applies to each operation of the stream.
    pub caller_trace: CallerTrace,
    pub results: Arc<ResultBuffer>,
    pub tasks: TaskTracker,
    /// Cancelled when the stream ends, to end its operations.
    pub ended: CancellationToken,
    /// See [`Execution::answer_permits`].
    pub answer_permits: Arc<Semaphore>,
    /// Large answers are held back while results of more than this size are waiting to be sent.
    pub result_bytes_max: usize,
}

/// One operation of the stream: its tag, its times, and its expected size.
#[derive(Clone, Copy, Debug)]
pub struct OperationTicket {
    pub tag: u64,
    pub method: Method,
    pub began: Instant,
    pub deadline: Instant,
    /// Includes the expected size of the value.
    pub cost_bytes: usize,
    /// The expected size of the value, for which memory is reserved.
    pub answer_bytes: u64,
    pub is_traced: bool,
}

impl StreamContext {
    /// Identifies the stream among all open ones.
    pub fn caller_id(&self) -> CallerId {
        CallerId::Stream(std::ptr::from_ref(self).addr() as u64)
    }

    /// Counts an operation that starts.
    pub fn admit(&self, ticket: &OperationTicket) {
        let answer = usize::try_from(ticket.answer_bytes).unwrap_or(usize::MAX);
        let message_bytes = ticket.cost_bytes - OPERATION_OVERHEAD_BYTES - answer;
        self.results.admit(ticket.cost_bytes, message_bytes);
    }

    /// Records operations whose client has disconnected.
    fn cancelled(&self, tickets: &[OperationTicket]) {
        let now = Instant::now();
        for ticket in tickets {
            let took = now.saturating_duration_since(ticket.began);
            self.dispatcher.metrics.record_request(ticket.method, Code::Cancelled, took);
        }
    }

    /// The execution state of an operation. It starts with the ticket, because the first attempt may have been made
    /// already.
    fn execution(&self, ticket: &OperationTicket) -> Execution {
        let mut execution = Execution::new(ticket.began, ticket.deadline, true);
        execution.shared_reservation_bytes = ticket.answer_bytes;
        execution.answer_permits = Some(Arc::clone(&self.answer_permits));
        execution.caller = self.caller_id();
        execution.priority = self.priority;
        execution
    }

    /// Pushes the result of an operation.
    pub fn finish(
        &self,
        ticket: &OperationTicket,
        result: Result<WireResult, Failure>,
        now: Instant,
    ) {
        self.finish_with(ticket, result, CallReservation::default(), now);
    }

    /// Pushes a result that has a memory reservation of its own.
    fn finish_with(
        &self,
        ticket: &OperationTicket,
        result: Result<WireResult, Failure>,
        reservation: CallReservation,
        now: Instant,
    ) {
        let (code, outcome) = match result {
            Ok(outcome) => (Code::Ok, outcome),
            Err(failure) => (failure.code(), WireResult::Error(failure.to_pipeline())),
        };
        let took = now.saturating_duration_since(ticket.began);
        self.dispatcher.metrics.record_request(ticket.method, code, took);
        self.results.push(ticket.tag, outcome, ticket.cost_bytes, reservation);
    }

    /// Completes an operation in a task, because it needs more than one request.
    pub fn run(
        self: &Arc<Self>,
        ticket: OperationTicket,
        operation: impl Future<Output = Result<FinishedOperation, Failure>> + Send + 'static,
    ) {
        let context = Arc::clone(self);
        self.tasks.spawn(async move {
            let mut span = context.trace_span(&ticket);
            let operation = context.priority.scope(traces::within(span.context(), operation));
            let finished = context.ended.run_until_cancelled(operation).await;
            if let Some(Err(failure)) = &finished {
                span.set_error(failure.code().description());
            }
            context.deliver(&ticket, finished).await;
        });
    }

    fn trace_span(&self, ticket: &OperationTicket) -> TraceSpan {
        if !ticket.is_traced {
            return TraceSpan::default();
        }
        TraceSpan::server(format!("Pipeline {}", ticket.method.name()), self.caller_trace.parent())
    }

    /// Reads a key whose value is expected to have this size.
    async fn read_key(
        &self,
        operation: &Operation,
        ticket: &OperationTicket,
        value_bytes: u64,
    ) -> Result<FinishedOperation, Failure> {
        let mut execution = self.execution(ticket);
        if value_bytes > ticket.answer_bytes {
            self.dispatcher.reserve_answer(&mut execution, value_bytes).await?;
        }
        let answered = self.dispatcher.execute(operation, execution).await?;
        Ok(FinishedOperation::new(ticket.method, answered, &self.dispatcher.timestamps))
    }

    /// Pushes the result of an operation that ran in a task; `finished` is `None` if the client has disconnected.
    async fn deliver(
        &self,
        ticket: &OperationTicket,
        finished: Option<Result<FinishedOperation, Failure>>,
    ) {
        let now = Instant::now();
        let Some(finished) = finished else { return self.cancelled(&[*ticket]) };
        let FinishedOperation { result, reservation, answer_permit } =
            finished.unwrap_or_else(FinishedOperation::failed);
        if answer_permit.is_some() {
            self.results.until_below(self.result_bytes_max).await;
        }
        self.finish_with(ticket, result, reservation, now);
        self.results.wake();
    }

    /// Executes an operation in a task, from the beginning or after a failed first attempt.
    pub fn run_operation(
        self: &Arc<Self>,
        ticket: OperationTicket,
        operation: Operation,
        failed: Option<Retry>,
    ) {
        let (dispatcher, execution) = (Arc::clone(&self.dispatcher), self.execution(&ticket));
        // The operation may take long, and must not keep the received message in memory.
        let operation = operation.detached();
        self.run(ticket, async move {
            let answered = match failed {
                Some(retry) => dispatcher.resume(&operation, execution, retry).await?,
                None => dispatcher.execute(&operation, execution).await?,
            };
            Ok(FinishedOperation::new(ticket.method, answered, &dispatcher.timestamps))
        });
    }

    /// Executes a BatchGet in a task.
    pub fn run_batch_get(self: &Arc<Self>, ticket: OperationTicket, keys: Vec<Bytes>) {
        let (dispatcher, answer_permits) =
            (Arc::clone(&self.dispatcher), Arc::clone(&self.answer_permits));
        self.run(ticket, async move {
            let wanted = if keys.len() > FEW_KEYS_MAX { MANY_KEYS_PERMITS } else { 1 };
            let answer_permit =
                timeout_at(ticket.deadline, answer_permits.acquire_many_owned(wanted)).await;
            let answer_permit = answer_permit.map_err(|_| Failure::Overloaded)?.ok();
            let read = batch_get(&dispatcher, &keys, ReadOptions::default(), ticket.deadline, true);
            let (values, reservation) = read.await?;
            let values = get_responses(values, &dispatcher.timestamps);
            let result = Ok(WireResult::BatchGet(BatchGetResponse { values }));
            Ok(FinishedOperation { result, reservation, answer_permit })
        });
    }
}

/// A result with its own memory reservation, and its permit if it is large.
pub struct FinishedOperation {
    result: Result<WireResult, Failure>,
    reservation: CallReservation,
    answer_permit: Option<OwnedSemaphorePermit>,
}

impl FinishedOperation {
    fn new(method: Method, answered: OperationAnswer, timestamps: &TimestampClient) -> Self {
        let OperationAnswer { answer, reservation, answer_permit, .. } = answered;
        Self { result: pipeline_result(method, answer, timestamps), reservation, answer_permit }
    }

    fn failed(failure: Failure) -> Self {
        Self { result: Err(failure), reservation: CallReservation::default(), answer_permit: None }
    }
}

/// Converts a node's answer into the public result.
fn pipeline_result(
    method: Method,
    answer: Answer,
    timestamps: &TimestampClient,
) -> Result<WireResult, Failure> {
    match (method, answer) {
        (Method::Put, Answer::Write(written)) => {
            Ok(WireResult::Put(PutResponse { version: written.version }))
        }
        (Method::Delete, Answer::Write(written)) => {
            Ok(WireResult::Delete(DeleteResponse { version: written.version }))
        }
        (Method::Get, Answer::Get(mut page)) => page
            .values
            .pop()
            .map(|value| WireResult::Get(get_response(value, timestamps)))
            .ok_or_else(Failure::unexpected_answer),
        _ => Err(Failure::unexpected_answer()),
    }
}

/// Handles the answer to one write.
pub struct WriteWaiter {
    pub context: Arc<StreamContext>,
    pub ticket: OperationTicket,
    pub operation: Operation,
    pub route: Arc<Route>,
    pub node: NodeId,
}

impl RequestWaiter for WriteWaiter {
    fn complete(self: Box<Self>, outcome: RequestOutcome, wakes: &mut Wakes) {
        let Self { context, ticket, operation, route, node } = *self;
        if context.results.is_abandoned() {
            return context.cancelled(&[ticket]);
        }
        let result = match interpret(&context.dispatcher.routes, &route, node, &operation, outcome)
        {
            AttemptResult::Done(answer) => {
                pipeline_result(ticket.method, answer, &context.dispatcher.timestamps)
            }
            AttemptResult::Failed(failure) => {
                Err(context.execution(&ticket).failure_after_refusal(&operation, failure))
            }
            AttemptResult::Retry(retry) => {
                return context.run_operation(ticket, operation, Some(retry));
            }
            AttemptResult::KeyLocked(_) => {
                return context.run_operation(ticket, operation, Some(Retry::locked()));
            }
            AttemptResult::AnswerTooLarge(_) => Err(Failure::unexpected_answer()),
        };
        context.finish(&ticket, result, Instant::now());
        wakes.add(&context.results);
    }

    fn is_abandoned(&self) -> bool {
        self.context.results.is_abandoned()
    }
}

/// Handles the answer to a request that reads several keys of one range.
pub struct GetWaiter {
    pub context: Arc<StreamContext>,
    /// In the order of the keys.
    pub tickets: Vec<OperationTicket>,
    pub operation: Operation,
    pub route: Arc<Route>,
    pub node: NodeId,
}

impl RequestWaiter for GetWaiter {
    fn complete(self: Box<Self>, outcome: RequestOutcome, wakes: &mut Wakes) {
        let Self { context, tickets, operation, route, node } = *self;
        if context.results.is_abandoned() {
            return context.cancelled(&tickets);
        }
        let now = Instant::now();
        let result = interpret(&context.dispatcher.routes, &route, node, &operation, outcome);
        match result {
            AttemptResult::Done(Answer::Get(page)) => {
                let found = page.values.len();
                let bytes = page.values.iter().map(|value| value.value.len()).sum();
                context.results.update_expected_bytes(found, bytes, found < tickets.len());
                for (ticket, value) in tickets.iter().zip(page.values) {
                    let value = get_response(value, &context.dispatcher.timestamps);
                    context.finish(ticket, Ok(WireResult::Get(value)), now);
                }
                if found < tickets.len() {
                    // The node cut a large answer short; it contains at least one value.
                    let next_bytes = context.results.expected_bytes() as u64;
                    read_individually(&context, tickets, operation, (found, next_bytes), None);
                }
            }
            AttemptResult::Done(_) => {
                fail_all(&context, &tickets, &Failure::unexpected_answer(), now)
            }
            AttemptResult::Failed(failure) => fail_all(&context, &tickets, &failure, now),
            AttemptResult::Retry(retry) => {
                return read_individually(&context, tickets, operation, (0, 0), Some(retry));
            }
            AttemptResult::KeyLocked(_) => {
                return read_individually(&context, tickets, operation, (0, 0), None);
            }
            AttemptResult::AnswerTooLarge(bytes) => {
                context.dispatcher.large_values.add(&operation, bytes);
                context.results.update_expected_bytes(
                    1,
                    usize::try_from(bytes).unwrap_or(usize::MAX) / 2,
                    false,
                );
                return read_individually(&context, tickets, operation, (0, bytes), None);
            }
        }
        wakes.add(&context.results);
    }

    fn is_abandoned(&self) -> bool {
        self.context.results.is_abandoned()
    }
}

fn fail_all(context: &StreamContext, tickets: &[OperationTicket], failure: &Failure, now: Instant) {
    for ticket in tickets {
        context.finish(ticket, Err(failure.clone()), now);
    }
}

/// Reads the keys of a group from `from` on with one request each: by now they may lie in different ranges, and each
/// may fail alone. Memory for `next_bytes` is reserved before each request, because a node reads a value even if it
/// then cannot send it.
fn read_individually(
    context: &Arc<StreamContext>,
    tickets: Vec<OperationTicket>,
    operation: Operation,
    (from, next_bytes): (usize, u64),
    failed: Option<Retry>,
) {
    let Operation::Get { keys, .. } = &operation else { return };
    let rest: Vec<(OperationTicket, Bytes)> =
        tickets.into_iter().zip(keys.iter().map(detached)).skip(from).collect();
    let Some((first, _)) = rest.first() else { return };
    let mut execution = context.execution(first);
    let owner = Arc::clone(context);
    let ended = context.ended.clone();
    let reading = async move {
        if let Some(retry) = failed
            && let Err(failure) =
                owner.dispatcher.prepare_retry(&operation, &mut execution, retry).await
        {
            let tickets: Vec<_> = rest.into_iter().map(|(ticket, _)| ticket).collect();
            fail_all(&owner, &tickets, &failure, Instant::now());
            owner.results.wake();
            return;
        }
        let owner = &owner;
        stream::iter(rest)
            .for_each_concurrent(GROUP_RETRIES_MAX, |(ticket, key)| async move {
                let operation = Operation::get(vec![key]);
                let finished = owner.read_key(&operation, &ticket, next_bytes).await;
                owner.deliver(&ticket, Some(finished)).await;
            })
            .await;
    };
    context.tasks.spawn(async move { ended.run_until_cancelled(reading).await });
}
