//! Handles the end of the first attempt of Pipeline operations: the result goes to the stream, a read that needs more
//! memory returns to the stream, and an operation that must be retried continues in a task of its own.
//!
//! Invariant: every operation pushes exactly one result.

use super::results::ResultBuffer;
use super::ticket::OperationTicket;
use crate::api::values::{get_response, get_responses};
use bytes::Bytes;
use futures::future::BoxFuture;
use rangedb_gateway_core::admission::Priority;
use rangedb_gateway_core::dispatch::{
    AttemptResult, Dispatcher, Execution, Operation, ReadOptions, detached, interpret,
};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::metrics::{Method, record_request};
use rangedb_gateway_core::nodes::{CallerId, RequestOutcome, StreamWaiter, Wakes};
use rangedb_gateway_core::reads::batch_get;
use rangedb_gateway_core::routing::Route;
use rangedb_proto::internal::v1::NodeValue;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::v1::pipeline_result::Result as WireResult;
use rangedb_proto::v1::{BatchGetResponse, DeleteResponse, IncrementResponse, PutResponse};
use rangedb_service::Budget;
use rangedb_service::calls::CallReservation;
use rangedb_service::traces::{self, CallerTrace, TraceSpan};
use rangedb_types::NodeId;
use std::sync::Arc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Code;

/// The result of an operation, with the memory that it has reserved by itself.
type OperationResult = Result<(WireResult, CallReservation), Failure>;

/// The state shared by the operations of one stream.
pub struct StreamContext {
    /// A random number. The queues of nodes serve streams in turn by it.
    pub id: u64,
    pub dispatcher: Arc<Dispatcher>,
    /// The priority of the stream.
    pub priority: Priority,
    /// Applies to each operation of the stream.
    pub caller_trace: CallerTrace,
    pub results: ResultBuffer,
    /// Cancelled when the stream or the gateway ends, to end its operations.
    pub ended: CancellationToken,
}

impl StreamContext {
    /// The execution state of an operation. It starts with the ticket, because the first attempt may have been made
    /// already.
    pub fn execution(&self, ticket: &OperationTicket) -> Execution {
        let budget = self.dispatcher.budget_from(ticket.began, ticket.deadline);
        // A read has no outcome to decide, so it keeps no time for that between distant servers.
        let is_read = matches!(ticket.method, Method::Get | Method::BatchGet);
        let budget = if is_read { Budget::from(budget.deadline) } else { budget };
        let mut execution = Execution::new(ticket.began, budget, true);
        (execution.caller, execution.priority) = (CallerId::Stream(self.id), self.priority);
        execution.answer_bytes_max = ticket.answer_bytes as u64;
        execution
    }

    /// Pushes the result of an operation. The caller must wake the stream afterwards.
    pub fn finish(&self, ticket: &OperationTicket, result: OperationResult, now: Instant) {
        self.record(ticket, result.as_ref().map_or_else(Failure::code, |_| Code::Ok), now);
        let failed =
            |it: Failure| (WireResult::Error(it.to_pipeline()), CallReservation::default());
        let (result, reservation) = result.unwrap_or_else(failed);
        self.results.push([(ticket, result)], reservation);
    }

    fn record(&self, ticket: &OperationTicket, code: Code, now: Instant) {
        let took = now.saturating_duration_since(ticket.began);
        record_request(ticket.method, code, took);
    }

    /// Executes an operation in a task, from the beginning or after a failed first attempt.
    pub fn run_operation(
        self: &Arc<Self>,
        ticket: OperationTicket,
        mut operation: Operation,
        failed: Option<AttemptResult>,
    ) {
        // The operation may take long, and must not keep the received message in memory.
        operation.detach();
        let context = Arc::clone(self);
        let work = async move {
            let execution = context.execution(&ticket);
            let answered = context.dispatcher.resume(&operation, execution, failed).await?;
            Ok((context.result(ticket.method, answered.answer)?, answered.reservation))
        };
        self.run(ticket, Box::pin(work));
    }

    /// Executes a BatchGet in a task.
    pub fn run_batch_get(self: &Arc<Self>, ticket: OperationTicket, keys: Vec<Bytes>) {
        let dispatcher = Arc::clone(&self.dispatcher);
        let work = async move {
            let (at, lent_bytes) = (ReadOptions::default(), ticket.answer_bytes as u64);
            let (values, reservation) =
                batch_get(&dispatcher, &keys, at, ticket.deadline, true, lent_bytes).await?;
            let values = get_responses(values, &dispatcher.timestamps);
            Ok((WireResult::BatchGet(BatchGetResponse { values }), reservation))
        };
        self.run(ticket, Box::pin(work));
    }

    /// Runs an operation in a task.
    fn run(
        self: &Arc<Self>,
        ticket: OperationTicket,
        operation: BoxFuture<'static, OperationResult>,
    ) {
        let context = Arc::clone(self);
        self.dispatcher.tasks.spawn(async move {
            let mut span = TraceSpan::default();
            if ticket.is_traced {
                let name = format!("Pipeline {}", ticket.method.name());
                span = TraceSpan::server(name, context.caller_trace.parent());
            }
            let operation = context.priority.scope(traces::within(span.context(), operation));
            let Some(result) = context.ended.run_until_cancelled(operation).await else {
                return context.record(&ticket, Code::Cancelled, Instant::now());
            };
            if let Err(failure) = &result {
                span.set_error(failure.code().description());
            }
            context.finish(&ticket, result, Instant::now());
            context.results.stream.wake();
        });
    }

    /// Converts a node's answer into the public result.
    fn result(&self, method: Method, answer: Answer) -> Result<WireResult, Failure> {
        match (method, answer) {
            (Method::Put, Answer::Write(written)) => {
                Ok(WireResult::Put(PutResponse { version: written.version }))
            }
            (Method::Delete, Answer::Write(written)) => {
                Ok(WireResult::Delete(DeleteResponse { version: written.version }))
            }
            (Method::Increment, Answer::Increment(sum)) => {
                let (value, version) = (sum.value, sum.version);
                Ok(WireResult::Increment(IncrementResponse { value, version }))
            }
            (Method::Get, Answer::Get(mut page)) => {
                let value = page.values.pop().ok_or_else(Failure::unexpected_answer)?;
                Ok(WireResult::Get(get_response(value, &self.dispatcher.timestamps)))
            }
            _ => Err(Failure::unexpected_answer()),
        }
    }

    /// Pushes the values of the first reads of a group.
    fn finish_reads(&self, tickets: &[OperationTicket], values: Vec<NodeValue>, now: Instant) {
        let bytes = values.iter().map(|value| value.value.len()).sum();
        self.results.update_expected_bytes(values.len(), bytes, values.len() < tickets.len());
        tickets.iter().take(values.len()).for_each(|ticket| self.record(ticket, Code::Ok, now));
        let result = |value| WireResult::Get(get_response(value, &self.dispatcher.timestamps));
        self.results
            .push(tickets.iter().zip(values.into_iter().map(result)), CallReservation::default());
    }
}

/// The first attempt of a write, with its ticket, or of a group of reads, with theirs in the order of the keys.
pub struct FirstAttempt<T> {
    pub context: Arc<StreamContext>,
    pub tickets: T,
    pub operation: Operation,
    pub route: Arc<Route>,
    pub node: NodeId,
}

impl StreamWaiter for FirstAttempt<OperationTicket> {
    fn complete(self: Box<Self>, outcome: RequestOutcome, now: Instant, wakes: &mut Wakes) {
        let Self { context, tickets: ticket, operation, route, node } = *self;
        if context.results.is_abandoned() {
            return context.record(&ticket, Code::Cancelled, now);
        }
        let result = match interpret(&context.dispatcher.routes, &route, node, &operation, outcome)
        {
            AttemptResult::Done(answer) => context.result(ticket.method, answer),
            AttemptResult::Failed(error) => {
                Err(context.execution(&ticket).failure_after_refusal(&operation, error.into()))
            }
            failed => return context.run_operation(ticket, operation, Some(failed)),
        };
        context.finish(&ticket, result.map(|it| (it, CallReservation::default())), now);
        wakes.add(&context.results.stream);
    }

    fn is_abandoned(&self) -> bool {
        self.context.results.is_abandoned()
    }
}

impl StreamWaiter for FirstAttempt<Vec<OperationTicket>> {
    fn complete(self: Box<Self>, outcome: RequestOutcome, now: Instant, wakes: &mut Wakes) {
        let Self { context, tickets, operation, route, node } = *self;
        if context.results.is_abandoned() {
            return tickets.iter().for_each(|ticket| context.record(ticket, Code::Cancelled, now));
        }
        let result = interpret(&context.dispatcher.routes, &route, node, &operation, outcome);
        let Operation::Get { keys, .. } = operation else { unreachable!("a group reads") };
        let reads = tickets.iter().copied().zip(keys);
        let fail_all = |failure: Failure| {
            tickets.iter().for_each(|ticket| context.finish(ticket, Err(failure.clone()), now));
        };
        match result {
            AttemptResult::Done(Answer::Get(page)) if !page.values.is_empty() => {
                let found = page.values.len();
                context.finish_reads(&tickets, page.values, now);
                if found < tickets.len() {
                    // The node has cut the answer short.
                    let rest = reads.skip(found).map(|(ticket, key)| (ticket, detached(&key)));
                    context.results.defer(rest, 0);
                }
            }
            AttemptResult::AnswerTooLarge(bytes) => {
                let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
                context.results.update_expected_bytes(1, bytes / 2, false);
                context.results.defer(reads.map(|(ticket, key)| (ticket, detached(&key))), bytes);
            }
            AttemptResult::Done(_) => fail_all(Failure::unexpected_answer()),
            AttemptResult::Failed(error) => fail_all(error.into()),
            // By now the keys may lie in different ranges, and each may fail alone.
            AttemptResult::Retry(retry) => reads.for_each(|(ticket, key)| {
                let failed = Some(AttemptResult::Retry(retry.clone()));
                context.run_operation(ticket, Operation::get(vec![key]), failed);
            }),
            AttemptResult::KeyLocked(_) => reads.for_each(|(ticket, key)| {
                context.run_operation(ticket, Operation::get(vec![key]), None);
            }),
        }
        wakes.add(&context.results.stream);
    }

    fn is_abandoned(&self) -> bool {
        self.context.results.is_abandoned()
    }
}
