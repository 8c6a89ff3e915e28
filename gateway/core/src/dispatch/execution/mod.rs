//! The retry policy of one operation: whether and when a failed attempt is repeated, and which failure is reported.
//!
//! Most failed attempts are harmless: a leader has moved, a range was split, or a node is busy. But a write whose answer
//! is missing may have been applied, and a client that is told "failed" might apply it twice. [`Execution`] therefore
//! carries what is known from one attempt to the next. It does no I/O; the dispatcher sends, sleeps and looks up routes.
//!
//! Invariants:
//! 1. Once an attempt may have been applied, a write ends with a node's definite answer or with `Unknown`.
//! 2. A retry begins after the [`Budget`]'s waits have ended only to learn whether an earlier attempt was applied.
//!
//! Example: a put to a range with replicas on the nodes A, B and C.
//!
//! | attempt | result | what follows | failure if no time is left |
//! |---|---|---|---|
//! | 1, to A | not the leader, names B | a redirect without a pause | `RangeUnavailable` |
//! | 2, to B | the connection breaks | a pause; later attempts are marked as retries | `Unknown` |
//! | 3, to C | knows no leader | a pause | still `Unknown` |
//! | 4, to A | leads now, and finds the request id | success, with the version of attempt 2 | |

#[cfg(test)]
mod tests;

use super::operation::Operation;
use crate::admission::{Priority, Requester};
use crate::backoff::Backoff;
use crate::errors::Failure;
use crate::nodes::CallerId;
use rangedb_proto::internal::v1::{Intent, transaction_step};
use rangedb_service::Budget;
use rangedb_service::calls::CallReservation;
use rangedb_types::RangeId;
use std::time::Duration;
use tokio::time::Instant;

/// Redirects that are followed immediately. Later attempts pause, so that two replicas that name each other as leader
/// do not cause a busy loop.
const REDIRECTS_MAX: u32 = 4;
/// Retries after a node refused the request because of overload, unless the caller waits for the overload to end.
const OVERLOADS_MAX: u32 = 4;
/// Number of misrouted attempts after which the route is looked up again.
const REFRESH_EVERY: u32 = 4;
const PAUSE_FIRST: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// For this long after an operation first finds no leader, its pauses shrink to as little as a quarter, because an
/// election is probably about to end.
const ELECTION_TIME: Duration = Duration::from_secs(2);
const ELECTION_PAUSE_MIN: Duration = Duration::from_millis(20);
/// A write that may have been applied is retried for this long even if too many calls wait for leaders, so that an
/// election leaves no outcome unknown. So is a prewrite: giving it up would only leave a rollback that waits for the
/// same range.
const OUTCOME_WAIT_MIN: Duration = Duration::from_secs(3);
/// Failed attempts that take this long indicate an unavailable range, not only a stale route.
const INTERRUPTION_MIN: Duration = Duration::from_secs(1);
/// Minimum time between an operation's lookups of a route that is only suspected to be stale.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// Why an attempt has to be repeated. The text says why a range is unavailable, and the name is the label of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RetryReason {
    #[error("no leader was found")]
    NotLeader,
    #[error("its bounds kept changing")]
    EpochMismatch,
    #[error("its replicas were not found")]
    RangeNotFound,
    #[error("its leader is not ready yet")]
    NotReady,
    #[error("its keys are reserved")]
    Reserved,
    #[error("its node is overloaded")]
    Overloaded,
    /// The gateway refused the request without sending it, because its queue for the node is too long.
    #[error("its node is overloaded")]
    Refused,
    #[error("its node received no timestamp from placement")]
    NoTimestamp,
    #[error("no route was found")]
    NoRoute,
    #[error("its node cannot be reached")]
    NotSent,
    #[error("the connection to its node broke")]
    Lost,
    #[error("its node did not answer in time")]
    TimedOut,
    /// The node does not know whether the write was applied.
    #[error("its leader changed during the request")]
    OutcomeUnknown,
}

impl RetryReason {
    /// True if the attempt may have applied a write.
    pub const fn may_be_applied(self) -> bool {
        matches!(self, Self::Lost | Self::TimedOut | Self::OutcomeUnknown)
    }

    /// True if the range, or placement, has no leader that serves.
    pub(super) const fn lacks_leader(self) -> bool {
        !matches!(self, Self::EpochMismatch | Self::Overloaded | Self::Refused)
    }

    /// True if the request may have gone to the wrong node, so that placement may know a better route.
    const fn is_misrouted(self) -> bool {
        matches!(self, Self::NotLeader | Self::EpochMismatch | Self::NotSent | Self::TimedOut)
    }
}

/// Why, and how, an attempt is repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retry {
    pub reason: RetryReason,
    /// The node's own explanation, if it gave one.
    pub why: Option<String>,
    pub range_id: RangeId,
    /// True if the next attempt goes to another node and needs no pause.
    pub redirected: bool,
}

/// What to do before the next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextAttempt {
    pub pause: Duration,
    /// Look up the route at placement again.
    pub refresh: bool,
}

/// One operation in progress. It is small, and allocates nothing until an attempt fails.
#[derive(Debug)]
pub struct Execution {
    began: Instant,
    pub budget: Budget,
    /// True if the operation keeps retrying while nodes are overloaded, instead of returning errors.
    retry_overload: bool,
    /// False if the operation fails instead of waiting for a lock or a leader, provided that it has applied nothing.
    pub is_patient: bool,
    /// The caller to which the operation's requests are attributed. A connection to a node serves callers round robin.
    pub caller: CallerId,
    pub priority: Priority,
    /// The size limit that the node must observe for its answer; 0: unlimited. Invariant: this much memory is reserved,
    /// in `reservation` or by the caller that has set the limit.
    pub answer_bytes_max: u64,
    pub reservation: CallReservation,
    failed: Option<Box<FailedAttempts>>,
}

/// The state of an operation after its first attempt has failed.
#[derive(Debug)]
struct FailedAttempts {
    maybe_applied: bool,
    attempts: u32,
    redirects: u32,
    overloads: u32,
    backoff: Backoff,
    /// When an attempt first found no leader.
    leaderless_since: Option<Instant>,
    refreshed_at: Option<Instant>,
    /// The failure to report unless the outcome is unknown.
    reported: Option<Failure>,
}

impl FailedAttempts {
    fn pause(&mut self, reason: RetryReason, now: Instant) -> Duration {
        let pause = self.backoff.pause();
        if matches!(reason, RetryReason::NotLeader | RetryReason::NotSent) {
            self.leaderless_since.get_or_insert(now);
        }
        let is_electing = self.leaderless_since.is_some_and(|since| now < since + ELECTION_TIME)
            && !matches!(reason, RetryReason::Overloaded | RetryReason::Refused);
        if is_electing { pause.min((pause / 4).max(ELECTION_PAUSE_MIN)) } else { pause }
    }
}

impl Retry {
    /// A retry that begins after a pause, because no node has redirected the request.
    pub const fn new(reason: RetryReason, range_id: RangeId) -> Self {
        Self { reason, why: None, range_id, redirected: false }
    }

    /// The failure of the operation, if this was its last attempt and nothing was applied.
    fn failure(&self) -> Failure {
        let why = self.why.clone().unwrap_or_else(|| self.reason.to_string());
        match self.reason {
            RetryReason::Overloaded | RetryReason::Refused => Failure::Overloaded,
            RetryReason::NoTimestamp | RetryReason::NoRoute => {
                Failure::PlacementUnavailable { why }
            }
            _ => Failure::RangeUnavailable { range_id: self.range_id, why },
        }
    }
}

impl Execution {
    /// The state of an operation that began at `began`. The caller and the priority are those of the current task.
    pub fn new(began: Instant, budget: impl Into<Budget>, retry_overload: bool) -> Self {
        let Requester { priority, caller } = Requester::current();
        Self {
            began,
            budget: budget.into(),
            retry_overload,
            is_patient: true,
            caller: CallerId(caller),
            priority,
            answer_bytes_max: 0,
            reservation: CallReservation::default(),
            failed: None,
        }
    }

    /// Replaces the caller and the priority, for an operation that runs outside the task of its call.
    pub fn of(self, requester: Requester) -> Self {
        Self { caller: CallerId(requester.caller), priority: requester.priority, ..self }
    }

    /// True if an attempt of this execution may have been applied.
    pub fn maybe_applied(&self) -> bool {
        self.failed.as_ref().is_some_and(|failed| failed.maybe_applied)
    }

    /// True if failed attempts have delayed the operation for long, as during a failover.
    pub(super) fn was_interrupted(&self) -> bool {
        self.failed.as_ref().is_some_and(|failed| failed.attempts > 0)
            && self.began.elapsed() >= INTERRUPTION_MIN
    }

    fn failed(&mut self) -> &mut FailedAttempts {
        self.failed.get_or_insert_with(|| {
            Box::new(FailedAttempts {
                maybe_applied: false,
                attempts: 0,
                redirects: 0,
                overloads: 0,
                backoff: Backoff::new(PAUSE_FIRST, PAUSE_MAX),
                leaderless_since: None,
                refreshed_at: None,
                reported: None,
            })
        })
    }

    /// Decides what follows a failed attempt.
    /// An error is the final failure of the operation.
    pub fn next_attempt(
        &mut self,
        operation: &Operation,
        retry: &Retry,
        now: Instant,
    ) -> Result<NextAttempt, Failure> {
        self.failed().maybe_applied |= retry.reason.may_be_applied();
        let Budget { waits_end, deadline } = self.budget;
        let last_start = if self.has_unknown_outcome(operation) { deadline } else { waits_end };
        let overloads_max = self.overloads_max(retry.reason);
        let failed = self.failed();
        failed.attempts += 1;
        // An attempt that ends this late may only have lacked time, so the intent that delayed it says more.
        if now < waits_end || !failed.reported.as_ref().is_some_and(Failure::is_conflict) {
            failed.reported = Some(retry.failure());
        }
        if let Some(overloads_max) = overloads_max
            && !failed.maybe_applied
        {
            failed.overloads += 1;
            if failed.overloads > overloads_max {
                return Err(self.final_failure(operation));
            }
        }
        let redirect = retry.redirected && failed.redirects < REDIRECTS_MAX;
        let pause = if redirect {
            failed.redirects += 1;
            Duration::ZERO
        } else {
            failed.pause(retry.reason, now)
        };
        let is_wait = !pause.is_zero() && retry.reason.lacks_leader();
        let is_refresh_due = failed.attempts.is_multiple_of(REFRESH_EVERY)
            && failed.refreshed_at.is_none_or(|at| now >= at + REFRESH_INTERVAL_MIN);
        if now + pause >= last_start || (is_wait && self.gives_up_waits(operation)) {
            return Err(self.final_failure(operation));
        }
        let refresh = retry.reason == RetryReason::RangeNotFound
            || (retry.reason == RetryReason::EpochMismatch && !retry.redirected)
            || (retry.reason.is_misrouted() && is_refresh_due);
        if refresh {
            self.failed().refreshed_at = Some(now);
        }
        Ok(NextAttempt { pause, refresh })
    }

    /// True if the deletion of a span should give up its attempt, because reservations have refused it for `patience`. They
    /// may wait for its intents in other ranges, and only lost attempts let the deletion reserve its span.
    pub(super) fn yields(&self, operation: &Operation, retry: &Retry, patience: Duration) -> bool {
        retry.reason == RetryReason::Reserved
            && matches!(operation, Operation::TransactionStep(step) if matches!(step.kind, transaction_step::Kind::DeleteSpan(_)))
            && !self.maybe_applied()
            && self.began.elapsed() >= patience
    }

    /// True if the operation may be given up before its deadline. Steps that end transactions never are.
    pub(super) fn may_end_early(&self, operation: &Operation, now: Instant) -> bool {
        let is_prewrite = matches!(operation, Operation::TransactionStep(step) if matches!(step.kind, transaction_step::Kind::Prewrite(_)));
        let is_costly = is_prewrite || self.has_unknown_outcome(operation);
        (!is_costly || now >= self.began + OUTCOME_WAIT_MIN)
            && operation.priority(self.priority) != Priority::System
    }

    /// Maximum number of retries after an overload; `None`: only the deadline limits them. A request that this gateway
    /// itself has refused is retried only with `retry_overload`.
    const fn overloads_max(&self, reason: RetryReason) -> Option<u32> {
        match (reason, self.retry_overload) {
            (RetryReason::Refused, false) => Some(0),
            (RetryReason::Refused, true) | (RetryReason::Overloaded, false) => Some(OVERLOADS_MAX),
            _ => None,
        }
    }

    fn gives_up_waits(&self, operation: &Operation) -> bool {
        !self.is_patient && !self.has_unknown_outcome(operation)
    }

    /// Records that an attempt encountered an intent; nothing was applied by it. An error ends the operation.
    pub fn record_intent(&mut self, operation: &Operation, intent: &Intent) -> Result<(), Failure> {
        if self.gives_up_waits(operation) {
            return Err(Failure::key_locked(intent));
        }
        self.failed().reported = Some(Failure::key_locked(intent));
        Ok(())
    }

    /// Takes the result of resolving the recorded intent. An error ends the operation.
    pub fn after_conflict(
        &mut self,
        operation: &Operation,
        resolved: Result<(), Failure>,
    ) -> Result<(), Failure> {
        match resolved {
            Ok(()) if self.budget.may_wait() => return Ok(()),
            // A step for the other transaction has failed. This operation was only blocked, and reports the intent.
            Ok(())
            | Err(
                Failure::Unknown(_)
                | Failure::RangeUnavailable { .. }
                | Failure::PlacementUnavailable { .. },
            ) => {}
            Err(failure) => self.failed().reported = Some(failure),
        }
        Err(self.final_failure(operation))
    }

    /// The final failure after a node refused the operation definitively.
    pub fn failure_after_refusal(&self, operation: &Operation, failure: Failure) -> Failure {
        match failure {
            // A node can return the following refusals even though an earlier attempt of the write was applied.
            Failure::Corrupt { .. }
            | Failure::StorageFull { .. }
            | Failure::KeyspaceFull { .. }
            | Failure::TransactionTooOld
                if self.has_unknown_outcome(operation) =>
            {
                self.final_failure(operation)
            }
            // Before a node returns one of the following refusals, it fences off the earlier attempts of a write with a
            // request id. Without a request id, the outcome of those attempts stays unknown.
            Failure::ReadOnly { .. }
            | Failure::PrefixClosed { .. }
            | Failure::IncrementRefused { .. }
            | Failure::NotAvailable { .. }
                if operation.identity().is_none() && self.has_unknown_outcome(operation) =>
            {
                self.final_failure(operation)
            }
            failure => failure,
        }
    }

    /// True for a write of which an attempt may have been applied, by this execution or by an earlier call.
    fn has_unknown_outcome(&self, operation: &Operation) -> bool {
        may_write(operation)
            && (self.maybe_applied() || operation.identity().is_some_and(|of| of.retry))
    }

    /// The final failure of an operation that received no answer.
    pub fn final_failure(&self, operation: &Operation) -> Failure {
        if self.has_unknown_outcome(operation) {
            return Failure::outcome_unknown(operation.identity().cloned().unwrap_or_default());
        }
        let reported = self.failed.as_ref().and_then(|failed| failed.reported.clone());
        reported.unwrap_or_else(|| Retry::new(RetryReason::TimedOut, RangeId(0)).failure())
    }
}

fn may_write(operation: &Operation) -> bool {
    operation.identity().is_some() || matches!(operation, Operation::TransactionStep(_))
}
