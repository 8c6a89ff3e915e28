//! Executes operations on one range: finds the route, sends the request, and retries until the deadline.
//!
//! Invariants: no attempt exceeds its own time limit; a write is retried only with the same request id, and is marked
//! as a retry once an earlier attempt may have been applied.
//!
//! The fast path is one attempt on a cached route. Every other wait (for memory, a route, a retry or an intent) is in
//! `repeat_attempts`, whose future is allocated only when it is needed.

mod bulk_spans;
mod close_ranges;
mod execution;
mod failover;
mod interpret;
mod operation;
mod replica_reads;
mod request;
mod resolver;
mod usage;

pub use bulk_spans::{BOUNDS_RENEWAL_INTERVAL, BULK_BYTES_MIN, BulkSpans, renew_bounds};
pub use execution::{Execution, Retry, RetryReason};
pub use interpret::{AttemptResult, StepError, interpret};
pub use operation::{
    KeyBound, Operation, QueryPage, ReadOptions, ReadPolicy, TransactionStep, detached,
    first_attempt,
};
pub(crate) use resolver::Resolution;
pub use resolver::Resolvers;

use crate::admission::{CountedCall, OpenCalls, Requester, deadline};
use crate::cluster::Cluster;
use crate::costs::CallCosts;
use crate::errors::Failure;
use crate::metrics;
use crate::nodes::{Nodes, RequestOutcome};
use crate::routing::{KeyPosition, Route, Routes};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use rangedb_host::{Erased, boxed};
use rangedb_placement_client::{PlacementError, TimestampClient};
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{Intent, ReplicaRead, WriteIdentity};
use rangedb_service::Budget;
use rangedb_service::calls::{CALL_BYTES, CallAccount, CallMemory, CallReservation};
use rangedb_service::traces::{self, TraceSpan};
use rangedb_types::limits::AWAITED_AGE_MAX;
use rangedb_types::{FeatureGate, NodeId, RangeId, Timestamp};
use request::{attempt_span, is_in_range};
use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::metadata::MetadataMap;

/// The answer limit of a single-key read while memory is short. It fits into the memory that every call has already
/// reserved.
const OWN_ANSWER_BYTES: u64 = CALL_BYTES / 2;

/// The decoded rows of a query page are assumed to take this many times its encoded size. The page keeps that much of
/// its memory reservation, which never grows for the rows.
const QUERY_PAGE_GROWTH: usize = 20;

/// Executes operations. One instance serves the whole gateway.
pub struct Dispatcher {
    pub cluster: Arc<Cluster>,
    pub routes: Arc<Routes>,
    pub nodes: Arc<Nodes>,
    pub timestamps: Arc<TimestampClient>,
    /// Memory for requests and answers of calls.
    pub memory: CallMemory,
    /// The number of queries, scans and counts that have a [`crate::reads::RangeWindow`].
    pub open_queries: AtomicUsize,
    pub open_calls: OpenCalls,
    pub bulk_spans: BulkSpans,
    pub costs: Arc<CallCosts>,
    /// Time limit of one attempt.
    pub attempt_timeout: Duration,
    pub new_intent_resolver: NewIntentResolver,
    pub levels: FeatureGate,
    pub resolvers: Resolvers,
    /// Tracks the work that continues after a call has been answered, such as resolving intents.
    pub tasks: TaskTracker,
    /// Cancels these tasks at the end of a shutdown.
    pub cancel: CancellationToken,
}

/// Resolves the intents that one operation encounters. That takes steps of transactions, which are operations
/// themselves, so `transaction` implements it on top of the dispatcher.
pub trait IntentResolver: Send {
    /// Resolves an intent, or waits for its transaction, so that the operation can be retried. May change a read so
    /// that it bypasses the transaction.
    /// Fails with `KeyLocked` if the transaction is still pending and the operation must not wait any longer.
    fn resolve<'a>(
        &'a mut self,
        dispatcher: &'a Dispatcher,
        operation: &'a mut Operation,
        intent: &'a Intent,
    ) -> BoxFuture<'a, Result<(), Failure>>;
}

/// Creates the resolver of an operation. It gives up at this deadline.
pub type NewIntentResolver = fn(deadline: Instant) -> Box<dyn IntentResolver>;

/// The answer to an operation, with the route and the memory that belong to it.
#[derive(Debug)]
pub struct OperationAnswer {
    pub answer: Answer,
    pub route: Arc<Route>,
    /// The memory reserved for the answer; to be held as long as the answer.
    pub reservation: CallReservation,
    /// True if the answer had to wait for an unavailable range.
    pub was_interrupted: bool,
}

impl OperationAnswer {
    fn new(answer: Answer, route: Arc<Route>, mut execution: Execution) -> Self {
        let bytes: usize = match &answer {
            Answer::Get(page) => page.values.iter().map(|value| value.value.len()).sum(),
            Answer::Scan(page) => page.entries.iter().map(|it| it.key.len() + it.value.len()).sum(),
            Answer::Query(page) => page.partial.len() * QUERY_PAGE_GROWTH,
            _ => 0,
        };
        execution.reservation.shrink_to(bytes as u64);
        let was_interrupted = execution.was_interrupted();
        Self { answer, route, reservation: execution.reservation, was_interrupted }
    }
}

const fn no_route(range_id: RangeId) -> AttemptResult {
    AttemptResult::Retry(Retry::new(RetryReason::NoRoute, range_id))
}

fn timestamp_failure(error: PlacementError) -> Failure {
    match error {
        PlacementError::Overloaded => Failure::Overloaded,
        error => Failure::PlacementUnavailable { why: error.to_string() },
    }
}

impl Dispatcher {
    /// The budget of a call on keys that arrives now.
    pub fn budget(&self, metadata: &MetadataMap, default: Duration) -> Result<Budget, Failure> {
        let (now, deadline) = (Instant::now(), deadline::for_call(metadata, default)?);
        Ok(Budget::new(now, deadline, self.nodes.longest_round_trip()))
    }

    /// Runs work in the background, until it is done or the gateway stops.
    pub fn spawn_background(&self, work: impl Future<Output = ()> + Send + 'static) {
        let work = traces::follow(boxed(work));
        self.tasks.spawn(self.cancel.clone().run_until_cancelled_owned(work));
    }

    /// Runs work to completion, even if the caller is cancelled. A panic becomes `Internal`.
    /// When the gateway closes its connections, the work ends as in a crash, with an unknown outcome.
    pub async fn run_to_completion<T, F>(&self, work: F) -> Result<T, Failure>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let done = self.spawn_in_call(Box::pin(work.map(Erased::new))).await;
        let done = done.map_err(|error| Failure::Internal { message: error.to_string() })?;
        done.ok_or_else(|| Failure::outcome_unknown(WriteIdentity::default()))?.restore()
    }

    fn spawn_in_call(&self, work: BoxFuture<'static, Erased>) -> JoinHandle<Option<Erased>> {
        let work = CallAccount::current().scope(Requester::current().scope(traces::follow(work)));
        let work = CountedCall::current().scope(work);
        self.tasks.spawn(self.cancel.clone().run_until_cancelled_owned(work))
    }

    /// Fetches a new timestamp from the oracle.
    pub async fn timestamp(&self, deadline: Instant) -> Result<Timestamp, Failure> {
        self.timestamps.get(deadline).await.map_err(timestamp_failure)
    }

    /// The estimated time of the oracle, slightly late at most. It usually needs no request, and is precise enough for
    /// timeouts.
    pub async fn estimated_now(&self, deadline: Instant) -> Result<Timestamp, Failure> {
        match self.timestamps.estimate() {
            Some(now) => Ok(now),
            None => self.timestamp(deadline).await,
        }
    }

    /// Fetches a new timestamp for an aligned commit: a multiple of 4096, as the etcd API needs.
    pub async fn aligned_timestamp(&self, deadline: Instant) -> Result<Timestamp, Failure> {
        self.timestamps.request(true, deadline).await.map_err(timestamp_failure)
    }

    /// Executes an operation with all necessary attempts.
    pub fn execute(
        &self,
        operation: &Operation,
        execution: Execution,
    ) -> impl Future<Output = Result<OperationAnswer, Failure>> {
        self.execute_step(operation, execution).err_into()
    }

    /// As [`Self::execute`], for a coordinator that divides or repeats its steps.
    pub(crate) async fn execute_step(
        &self,
        operation: &Operation,
        mut execution: Execution,
    ) -> Result<OperationAnswer, StepError> {
        let first = match self.first_route(operation, &mut execution) {
            Some(route) => match self.attempt_on(&route, operation, &execution).await {
                AttemptResult::Done(answer) => {
                    return Ok(OperationAnswer::new(answer, route, execution));
                }
                failed => Some(failed),
            },
            None => None,
        };
        self.repeat_attempts(operation, execution, first).await
    }

    /// Returns the cached route for the fast path, and reserves memory for the answer. `None` means that the slow path
    /// is needed: a follower may answer, memory is short, or the route is not cached.
    fn first_route(&self, operation: &Operation, execution: &mut Execution) -> Option<Arc<Route>> {
        let needs_leader = operation.read_options().is_none_or(|at| at.policy.needs_leader());
        if !needs_leader || !self.try_reserve_first_answer(operation, execution) {
            return None;
        }
        match operation.single_key() {
            Some(key) => self.routes.cached_at(key),
            None => self.routes.cached(&operation.position()),
        }
    }

    /// The slow path of [`Self::execute`]: makes attempts until the operation ends. `failed` is the result of the first
    /// attempt, or `None` if there was none yet.
    #[inline(never)]
    fn repeat_attempts<'a>(
        &'a self,
        operation: &'a Operation,
        mut execution: Execution,
        mut failed: Option<AttemptResult>,
    ) -> BoxFuture<'a, Result<OperationAnswer, StepError>> {
        Box::pin(async move {
            if failed.is_none() {
                if !self.try_reserve_first_answer(operation, &mut execution) {
                    self.reserve_answer(&mut execution, operation.answer_bytes()).await?;
                }
                if let Some((answer, route)) =
                    self.read_from_replica(operation, &mut execution).await
                {
                    return Ok(OperationAnswer::new(answer, route, execution));
                }
            }
            // The operation is cloned only after it meets an intent, because a read may then be changed to bypass the
            // transaction.
            let mut operation = Cow::Borrowed(operation);
            let mut resolver = None;
            loop {
                let (result, route) = match failed.take() {
                    Some(result) => (result, None),
                    None => self.attempt(&operation, &execution).await,
                };
                match result {
                    AttemptResult::Done(answer) => {
                        let route = route.expect("an answer implies a route");
                        return Ok(OperationAnswer::new(answer, route, execution));
                    }
                    AttemptResult::Failed(StepError::Failed(failure)) => {
                        return Err(execution.failure_after_refusal(&operation, failure).into());
                    }
                    AttemptResult::Failed(error) => return Err(error),
                    AttemptResult::AnswerTooLarge(bytes) => {
                        self.reserve_answer(&mut execution, bytes).await?;
                    }
                    AttemptResult::Retry(retry) => {
                        self.prepare_retry(&operation, &mut execution, retry).await?;
                    }
                    AttemptResult::KeyLocked(intent) => {
                        execution.record_intent(&operation, &intent)?;
                        metrics::RETRIES.with_label_values(&["locked"]).inc();
                        let resolver = resolver.get_or_insert_with(|| {
                            (self.new_intent_resolver)(execution.budget.waits_end)
                        });
                        let resolved = resolver.resolve(self, operation.to_mut(), &intent).await;
                        execution.after_conflict(&operation, resolved)?;
                    }
                }
            }
        })
    }

    /// Reserves memory for the first answer and sets its size limit, unless the caller has set one. Returns false if
    /// the memory is not available now.
    fn try_reserve_first_answer(&self, operation: &Operation, execution: &mut Execution) -> bool {
        let bytes = operation.answer_bytes();
        if bytes == 0 || execution.answer_bytes_max > 0 {
            return true;
        }
        if operation.single_key().is_none() {
            return self.try_reserve_answer(execution, bytes);
        }
        // Waiting reads must not use up the memory that other calls need to start. So without spare memory, a read of
        // one key begins with a small limit, and is repeated if the value is larger.
        let is_spare = self.memory.try_grow_spare(&mut execution.reservation, bytes);
        execution.answer_bytes_max = if is_spare { bytes } else { OWN_ANSWER_BYTES };
        true
    }

    /// Reserves `bytes` for the answer, and raises its size limit to match. Returns false if the memory is not
    /// available now.
    fn try_reserve_answer(&self, execution: &mut Execution, bytes: u64) -> bool {
        let is_reserved = self.memory.try_grow(&mut execution.reservation, bytes).is_ok();
        if is_reserved {
            execution.answer_bytes_max = execution.reservation.bytes();
        }
        is_reserved
    }

    /// As [`Self::try_reserve_answer`], but waits for the memory. Fails with `Overloaded` at the deadline, and with
    /// `TooLarge` if the gateway can never provide that much.
    async fn reserve_answer(&self, execution: &mut Execution, bytes: u64) -> Result<(), Failure> {
        self.memory.grow(&mut execution.reservation, bytes, execution.budget.waits_end).await?;
        execution.answer_bytes_max = execution.reservation.bytes();
        Ok(())
    }

    /// Pauses and refreshes the route, according to the retry rules. Fails if too many calls wait for a leader.
    pub async fn prepare_retry(
        &self,
        operation: &Operation,
        execution: &mut Execution,
        retry: Retry,
    ) -> Result<(), Failure> {
        if execution.yields(operation, &retry, AWAITED_AGE_MAX.at(self.nodes.longest_round_trip()))
        {
            return Err(Failure::Aborted);
        }
        let next = execution.next_attempt(operation, &retry, Instant::now())?;
        if retry.reason.lacks_leader()
            && !next.pause.is_zero()
            && !CountedCall::current().try_wait_for_leader(retry.range_id)
            && execution.may_end_early(operation, Instant::now())
        {
            return Err(execution.final_failure(operation));
        }
        let (range_id, reason, pause) = (retry.range_id, retry.reason.into(), next.pause);
        metrics::RETRIES.with_label_values(&[reason]).inc();
        tracing::debug!(%range_id, reason, ?pause, "retrying an operation");
        if !next.pause.is_zero() {
            tokio::time::sleep(next.pause).await;
        }
        if next.refresh {
            self.routes.refresh(&operation.position(), execution.budget.deadline).await;
        }
        Ok(())
    }

    /// Makes one attempt: sends at most one request to one node.
    pub async fn attempt(
        &self,
        operation: &Operation,
        execution: &Execution,
    ) -> (AttemptResult, Option<Arc<Route>>) {
        let found = self.routes.try_find(&operation.position(), execution.budget.deadline).await;
        match found.inspect_err(|error| tracing::debug!(%error, "no route for an operation")) {
            Ok(Some(route)) => (self.attempt_on(&route, operation, execution).await, Some(route)),
            Ok(None) | Err(_) => (no_route(RangeId(0)), None),
        }
    }

    async fn attempt_on(
        &self,
        route: &Arc<Route>,
        operation: &Operation,
        execution: &Execution,
    ) -> AttemptResult {
        if !is_in_range(operation, route) {
            // The keys no longer fit into one range. An earlier attempt may have been applied before the split, and in
            // that case the outcome is reported as unknown.
            let unknown = execution.maybe_applied().then(|| execution.final_failure(operation));
            return AttemptResult::Failed(
                unknown.map_or(StepError::SeveralRanges, StepError::Failed),
            );
        }
        let Some(node) = route.target() else { return no_route(route.descriptor.range_id) };
        let mut span = attempt_span(route, node);
        // A connection completes every waiter, unless the process is shutting down. The request may have been sent in
        // that case, so it counts as lost.
        let outcome = self.send(operation, (route.as_ref(), node), execution, &span, None).await;
        let outcome = outcome.unwrap_or(RequestOutcome::Lost);
        let result = interpret(&self.routes, route, node, operation, outcome);
        let answer = if let AttemptResult::Done(answer) = &result { Some(answer) } else { None };
        self.record_cost(operation, execution, answer);
        if let AttemptResult::Retry(retry) = &result {
            span.set_error(<&str>::from(retry.reason));
        }
        result
    }

    /// Queues the request of an attempt whose task waits for the outcome.
    fn send(
        &self,
        operation: &Operation,
        (route, node): (&Route, NodeId),
        execution: &Execution,
        span: &TraceSpan,
        replica: Option<ReplicaRead>,
    ) -> oneshot::Receiver<RequestOutcome> {
        let now = Instant::now();
        let mut submission = self.submission(operation, route, execution, now);
        (submission.request.trace, submission.request.replica) = (span.encoded_context(), replica);
        self.nodes.submit(node, submission, now)
    }

    /// The end key of the range that `position` selects. The route comes from the cache, or else from placement.
    pub async fn range_end(
        &self,
        position: &KeyPosition,
        deadline: Instant,
    ) -> Result<Bytes, Failure> {
        let found = self.routes.find(position, deadline).await;
        let route = found.map_err(|it| Failure::PlacementUnavailable { why: it.to_string() })?;
        Ok(Bytes::copy_from_slice(&route.descriptor.span.end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reads::tests::PlayedNode;

    #[tokio::test(start_paused = true)]
    async fn a_write_with_a_long_timeout_does_not_outlast_the_gateway() {
        let dispatcher = PlayedNode::new(0..0).dispatcher;
        let writing = dispatcher.run_to_completion(std::future::pending::<Result<(), _>>());
        let writing = tokio::time::timeout(Duration::from_secs(60), writing);
        let (written, ()) = tokio::join!(writing, async { dispatcher.cancel.cancel() });
        assert!(matches!(written, Ok(Err(Failure::Unknown(_)))), "{written:?}");
    }
}
