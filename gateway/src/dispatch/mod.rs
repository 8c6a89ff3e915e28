//! Executes operations on one range: finds the route, sends the request, and retries until the deadline.
//!
//! Owns: attempts, and the memory reserved for their answers. Must not know: the public interface. Invariants: no
//! attempt exceeds its own time limit; a write is retried only with the same request id, and is marked as a retry
//! once an earlier attempt may have been applied.

mod attempt_failures;
mod execution;
mod history_start;
mod intent_resolver;
mod interpret;
mod large_value_cache;
mod operation;
mod replica_reads;
mod request;

pub use attempt_failures::AttemptFailures;
pub use execution::{Execution, Retry, RetryReason};
pub use history_start::HistoryStart;
pub use intent_resolver::{IntentResolver, NewIntentResolver};
pub use interpret::{AttemptResult, interpret};
pub use operation::{
    Condition, History, HistoryPosition, KeyBound, LogCursor, Operation, PutContent, ReadOptions,
    ReadPolicy, Scan, TransactionStep, WriteIdentity, detached,
};

use crate::admission::{Origin, Priority};
use crate::errors::Failure;
use crate::metrics::Metrics;
use crate::nodes::{
    CallerId, Link, Nodes, RequestOutcome, RequestWaiter, Submission, oneshot_waiter,
};
use crate::routing::{KeyPosition, Route, Routes};
use bytes::Bytes;
use large_value_cache::LargeValueCache;
use rangedb_placement_client::{PlacementError, TimestampClient};
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_service::calls::{CALL_BYTES, CallMemory, CallReservation, SMALL_BYTES_MAX};
use rangedb_service::memory::{ByteBudget, Reservation};
use rangedb_service::traces;
use rangedb_types::limits::VALUE_BYTES_MAX;
use rangedb_types::{NodeId, RangeId, Timestamp};
use request::{attempt_span, data_request, operation_in_range, out_of_range};
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// If memory is short, the value of a single key may use this much of the memory that every call has.
const OWN_ANSWER_BYTES: u64 = CALL_BYTES / 2;
/// Permits needed for a large answer.
const LARGE_ANSWER_PERMITS: u32 = 16;
/// Permits of one caller: enough for four large answers at a time.
pub const ANSWER_PERMITS: usize = 64;

/// Executes operations. One instance serves the whole gateway.
pub struct Dispatcher {
    background: BackgroundTasks,
    pub routes: Arc<Routes>,
    pub nodes: Arc<Nodes>,
    pub timestamps: Arc<TimestampClient>,
    pub metrics: Arc<Metrics>,
    /// Memory for requests and answers of calls.
    pub memory: CallMemory,
    /// Limits the bytes of large answers in flight from storage nodes. Small answers share the streams with them, and
    /// must not wait for more than this.
    large_answers: ByteBudget,
    pub large_values: LargeValueCache,
    pub history_start: HistoryStart,
    attempt_timeout: Duration,
    new_intent_resolver: NewIntentResolver,
}

/// Limits that apply to every operation.
pub struct OperationLimits {
    /// Memory for requests and answers of calls.
    pub memory: CallMemory,
    /// Time limit of one attempt.
    pub attempt_timeout: Duration,
}

/// Tracks work that continues after a call has been answered, such as resolving intents.
#[derive(Clone)]
pub struct BackgroundTasks {
    /// Owns the tasks.
    pub tasks: TaskTracker,
    /// Cancels the tasks that may be interrupted.
    pub cancel: CancellationToken,
}

/// The answer to an operation, with the route and the memory that belong to it.
#[derive(Debug)]
pub struct OperationAnswer {
    pub answer: Answer,
    pub route: Arc<Route>,
    /// The memory reserved for the answer; to be held as long as the answer.
    pub reservation: CallReservation,
    /// See [`Execution::answer_permit`].
    pub answer_permit: Option<OwnedSemaphorePermit>,
}

impl OperationAnswer {
    fn new(answer: Answer, route: Arc<Route>, execution: Execution) -> Self {
        let Execution { mut reservation, answer_permit, .. } = execution;
        reservation.shrink_to(value_bytes(&answer));
        Self { answer, route, reservation, answer_permit }
    }
}

/// Size of the keys and values in an answer.
#[must_use]
pub fn value_bytes(answer: &Answer) -> u64 {
    let bytes: usize = match answer {
        Answer::Get(page) => page.values.iter().map(|value| value.value.len()).sum(),
        Answer::Scan(page) => {
            page.entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum()
        }
        _ => 0,
    };
    bytes as u64
}

impl Dispatcher {
    #[must_use]
    pub fn new(
        routes: Arc<Routes>,
        nodes: Arc<Nodes>,
        timestamps: Arc<TimestampClient>,
        metrics: Arc<Metrics>,
        background: BackgroundTasks,
        limits: OperationLimits,
        new_intent_resolver: NewIntentResolver,
    ) -> Arc<Self> {
        let OperationLimits { memory, attempt_timeout } = limits;
        let large_answers = ByteBudget::new(VALUE_BYTES_MAX as u64);
        Arc::new(Self {
            background,
            routes,
            nodes,
            timestamps,
            metrics,
            memory,
            large_answers,
            attempt_timeout,
            new_intent_resolver,
            large_values: LargeValueCache::default(),
            history_start: HistoryStart::default(),
        })
    }

    /// Runs work in the background, until it is done or the gateway stops.
    pub fn spawn_background(&self, work: impl Future<Output = ()> + Send + 'static) {
        let (end, work) = (self.background.cancel.clone(), traces::follow(work));
        self.background.tasks.spawn(async move { end.run_until_cancelled(work).await });
    }

    /// Runs work to completion, even if the caller is cancelled.
    ///
    /// # Errors
    /// Those of the work; `Internal` if it panicked.
    pub async fn run_to_completion<T, F>(&self, work: F) -> Result<T, Failure>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let work = Origin::current().scope(traces::follow(work));
        let done = self.background.tasks.spawn(work).await;
        done.map_err(|error| Failure::Internal { message: error.to_string() })?
    }

    /// Fetches a new timestamp from the oracle.
    ///
    /// # Errors
    /// `PlacementUnavailable` at the deadline; `Overloaded` if too many requests are waiting.
    pub async fn timestamp(&self, deadline: Instant) -> Result<Timestamp, Failure> {
        self.timestamps.get(deadline).await.map_err(|error| match error {
            PlacementError::Overloaded => Failure::Overloaded,
            error => Failure::PlacementUnavailable { why: error.to_string() },
        })
    }

    /// The resolver for the intents that one operation encounters until its deadline.
    #[must_use]
    pub fn intent_resolver(&self, deadline: Instant) -> Box<dyn IntentResolver> {
        (self.new_intent_resolver)(deadline)
    }

    /// The deadline of an attempt that starts now.
    #[must_use]
    pub fn attempt_end(&self, now: Instant, deadline: Instant) -> Instant {
        deadline.min(now + self.attempt_timeout)
    }

    /// Executes an operation with all necessary attempts.
    ///
    /// # Errors
    /// The final failure; see [`Failure`].
    pub async fn execute(
        &self,
        operation: &Operation,
        mut execution: Execution,
    ) -> Result<OperationAnswer, Failure> {
        let wanted = self.initial_answer_bytes(operation, &mut execution);
        if wanted > execution.answer_bytes_max() {
            self.reserve_answer(&mut execution, wanted).await?;
        }
        if let Some((answer, route)) = self.read_from_replica(operation, &mut execution).await {
            return Ok(OperationAnswer::new(answer, route, execution));
        }
        // Copied only after a conflict with an intent, because a read may then have to bypass a transaction.
        let mut operation = Cow::Borrowed(operation);
        let mut resolver = None;
        loop {
            let retry = match self.attempt(&operation, &execution).await {
                (AttemptResult::Done(answer), Some(route)) => {
                    return Ok(OperationAnswer::new(answer, route, execution));
                }
                (AttemptResult::AnswerTooLarge(bytes), _) => {
                    self.large_values.add(&operation, bytes);
                    self.reserve_answer(&mut execution, bytes).await?;
                    continue;
                }
                (AttemptResult::Failed(failure), _) => {
                    return Err(execution.failure_after_refusal(&operation, failure));
                }
                (AttemptResult::Retry(retry), _) => retry,
                (AttemptResult::KeyLocked(intent), _) => {
                    execution.record_intent(&intent);
                    let began = Instant::now();
                    let resolver =
                        resolver.get_or_insert_with(|| self.intent_resolver(execution.deadline));
                    let resolved = resolver.resolve(self, operation.to_mut(), &intent).await;
                    execution.after_conflict(&operation, began, resolved, Instant::now())?;
                    continue;
                }
                (AttemptResult::Done(_), None) => unreachable!("an answer implies a route"),
            };
            self.prepare_retry(&operation, &mut execution, retry).await?;
        }
    }

    /// The memory to reserve before the first attempt. Waiting reads must not use up the memory with which other
    /// calls start: so a read of one key may begin with less, and is repeated if its value is larger.
    fn initial_answer_bytes(&self, operation: &Operation, execution: &mut Execution) -> u64 {
        let known = self.large_values.bytes_of(operation);
        if execution.answer_bytes_max() > 0 {
            return known;
        }
        let first = operation.answer_bytes();
        let is_one_key = matches!(operation, Operation::Get { keys, .. } if keys.len() == 1);
        if is_one_key && !self.memory.try_grow_spare(&mut execution.reservation, first) {
            execution.shared_reservation_bytes = OWN_ANSWER_BYTES;
            return known;
        }
        known.max(first)
    }

    /// Reserves memory for an answer of this size.
    ///
    /// # Errors
    /// `Overloaded` if there is not enough memory before the deadline; `TooLarge` if there never is.
    pub async fn reserve_answer(
        &self,
        execution: &mut Execution,
        bytes: u64,
    ) -> Result<(), Failure> {
        if bytes > SMALL_BYTES_MAX
            && execution.answer_permit.is_none()
            && let Some(answer_permits) = &execution.answer_permits
        {
            let answer_permit = Arc::clone(answer_permits).acquire_many_owned(LARGE_ANSWER_PERMITS);
            let answer_permit = timeout_at(execution.deadline, answer_permit)
                .await
                .map_err(|_| Failure::Overloaded)?;
            execution.answer_permit = answer_permit.ok();
        }
        Ok(self.memory.grow(&mut execution.reservation, bytes, execution.deadline).await?)
    }

    /// Waits until an answer of the expected size may be in flight; `None` if the deadline is reached first.
    async fn admit_large_answer(&self, execution: &Execution) -> Option<Reservation> {
        match execution.answer_bytes_max() {
            0..=SMALL_BYTES_MAX => Some(Reservation::none()),
            bytes => timeout_at(execution.deadline, self.large_answers.reserve(bytes)).await.ok(),
        }
    }

    /// Continues an operation whose first attempt was made by the caller and must be repeated.
    ///
    /// # Errors
    /// As [`Self::execute`].
    pub async fn resume(
        &self,
        operation: &Operation,
        mut execution: Execution,
        retry: Retry,
    ) -> Result<OperationAnswer, Failure> {
        self.prepare_retry(operation, &mut execution, retry).await?;
        self.execute(operation, execution).await
    }

    /// Pauses and refreshes the route, according to the retry rules.
    pub async fn prepare_retry(
        &self,
        operation: &Operation,
        execution: &mut Execution,
        retry: Retry,
    ) -> Result<(), Failure> {
        let next = execution.next_attempt(operation, &retry, Instant::now())?;
        self.metrics.retries.with_label_values(&[retry.reason.label()]).inc();
        let (range_id, reason, pause) = (retry.range_id, retry.reason.label(), next.pause);
        tracing::debug!(%range_id, reason, ?pause, "retrying an operation");
        if !next.pause.is_zero() {
            tokio::time::sleep(next.pause).await;
        }
        if next.refresh {
            self.routes.refresh(&operation.position(), execution.deadline).await;
        }
        Ok(())
    }

    /// Makes one attempt: sends at most one request to one node.
    pub async fn attempt(
        &self,
        operation: &Operation,
        execution: &Execution,
    ) -> (AttemptResult, Option<Arc<Route>>) {
        let again = |reason, range_id| (AttemptResult::Retry(Retry::new(reason, range_id)), None);
        let route = match self.routes.find(&operation.position(), execution.deadline).await {
            Ok(route) => route,
            Err(error) => {
                tracing::debug!(%error, "no route for an operation");
                return again(RetryReason::NoRoute, RangeId(0));
            }
        };
        if let Some(failure) = out_of_range(operation, &route) {
            // The range may have been split after an earlier attempt was applied.
            let failure = if execution.maybe_applied() {
                execution.final_failure(operation)
            } else {
                failure
            };
            return (AttemptResult::Failed(failure), Some(route));
        }
        let Some(node) = route.target() else {
            return again(RetryReason::NoRoute, route.descriptor.range_id);
        };
        let Some(_admitted) = self.admit_large_answer(execution).await else {
            return again(RetryReason::Overloaded, route.descriptor.range_id);
        };
        let mut span = attempt_span(&route, node);
        let (waiter, answer) = oneshot_waiter();
        let outcome = match self.nodes.get(node) {
            Some(listed) => {
                let mut submission = self.submission(
                    operation,
                    &route,
                    execution.maybe_applied(),
                    execution.deadline,
                    waiter,
                );
                submission.request.answer_bytes_max = execution.answer_bytes_max();
                submission.request.trace = span.encoded_context();
                submission.caller = execution.caller;
                submission.priority = operation.priority(execution.priority);
                listed.link().submit([submission]);
                // The link completes every waiter. If it was dropped because the process is ending, the request may
                // have been sent.
                answer.await.unwrap_or(RequestOutcome::Lost)
            }
            None => RequestOutcome::NotSent,
        };
        let result = interpret(&self.routes, &route, node, operation, outcome);
        if let AttemptResult::Retry(retry) = &result {
            span.set_error(retry.reason.label());
        }
        (result, Some(route))
    }

    /// The request of one attempt, with its time limit.
    #[must_use]
    pub fn submission(
        &self,
        operation: &Operation,
        route: &Route,
        repeated: bool,
        deadline: Instant,
        waiter: Box<dyn RequestWaiter>,
    ) -> Submission {
        let now = Instant::now();
        let expires = self.attempt_end(now, deadline);
        Submission {
            caller: CallerId::default(),
            priority: operation.priority(Priority::Normal),
            request: data_request(
                route,
                operation_in_range(operation, route, repeated),
                expires - now,
            ),
            waiter,
            expires,
            cost_bytes: operation.cost_bytes(),
        }
    }

    /// The end of the range at this position, according to the cached route.
    ///
    /// # Errors
    /// `PlacementUnavailable`.
    pub async fn range_end(
        &self,
        position: &KeyPosition,
        deadline: Instant,
    ) -> Result<Bytes, Failure> {
        let route = self
            .routes
            .find(position, deadline)
            .await
            .map_err(|error| Failure::PlacementUnavailable { why: error.to_string() })?;
        Ok(Bytes::copy_from_slice(&route.descriptor.span.end))
    }

    /// A link to a node, if placement lists the node.
    #[must_use]
    pub fn link(&self, node: NodeId) -> Option<Arc<Link>> {
        self.nodes.get(node).map(|node| Arc::clone(node.link()))
    }
}
