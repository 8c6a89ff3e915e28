//! Interprets the outcome of a request to a node: success, final failure, or retry.
//!
//! It also updates the routes that a `NodeError` shows to be wrong.

use super::execution::{Retry, RetryReason};
use super::operation::{Operation, ReadPolicy, detached};
use crate::errors::{Failure, REUSED_ID_FIELD};
use crate::nodes::RequestOutcome;
use crate::routing::{Route, Routes};
use bytes::Bytes;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::node_error::increment_refused::Reason;
use rangedb_proto::internal::v1::node_error::{Cause, Invalid, Kind};
use rangedb_proto::internal::v1::{EpochMismatch, Intent, NodeError, NodeValue, NotLeader};
use rangedb_proto::v1::increment_refused::Reason as Refusal;
use rangedb_types::{NodeId, RangeDescriptor, RangeId, Timestamp};
use std::sync::Arc;

/// Larger values are omitted from errors: gRPC sends errors in headers, which clients limit to 8 to 16 KiB in total.
const ERROR_VALUE_BYTES_MAX: usize = rangedb_proto::error::DETAIL_BYTES_MAX;

/// Why an operation has no answer. Only the coordinator of a transaction meets the cases other than `Failed`, and it
/// continues after them.
#[derive(Debug, PartialEq, Eq)]
pub enum StepError {
    Failed(Failure),
    /// The operation must be divided: its keys lie in several ranges, or are too many for one request.
    SeveralRanges,
    /// A reader has raised the least commit timestamp, so the commit needs a later one.
    CommitTooEarly,
}

impl From<Failure> for StepError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// For a caller that has given up repeating the step.
impl From<StepError> for Failure {
    fn from(error: StepError) -> Self {
        let why = match error {
            StepError::Failed(failure) => return failure,
            StepError::SeveralRanges => RetryReason::EpochMismatch.to_string(),
            StepError::CommitTooEarly => "readers kept postponing the commit".to_owned(),
        };
        Self::RangeUnavailable { range_id: RangeId(0), why }
    }
}

/// The result of one attempt.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all attempts have an answer")]
pub enum AttemptResult {
    Done(Answer),
    Failed(StepError),
    Retry(Retry),
    /// An intent of a transaction that may still be pending blocks the operation.
    KeyLocked(Box<Intent>),
    /// The answer needs this much memory, which is more than was reserved.
    AnswerTooLarge(u64),
}

/// Interprets the outcome of a request that was sent to `node` according to `route`.
pub fn interpret(
    routes: &Routes,
    route: &Arc<Route>,
    node: NodeId,
    operation: &Operation,
    outcome: RequestOutcome,
) -> AttemptResult {
    let range_id = route.descriptor.range_id;
    let again = |reason| AttemptResult::Retry(Retry::new(reason, range_id));
    let node_failed = |reason| {
        route.leader_failed(node);
        let redirected = reason == RetryReason::NotSent;
        AttemptResult::Retry(Retry { reason, why: None, range_id, redirected })
    };
    match outcome {
        RequestOutcome::Answered(Some(Answer::Error(error))) => {
            interpret_error(routes, route, node, operation, error)
        }
        RequestOutcome::Answered(Some(answer)) => {
            if route.leader() != Some(node) {
                route.set_leader(node);
            }
            AttemptResult::Done(answer)
        }
        // The result is of a type that this release does not know: a write may have been applied.
        RequestOutcome::Answered(None) => again(RetryReason::OutcomeUnknown),
        RequestOutcome::Overloaded => again(RetryReason::Overloaded),
        RequestOutcome::Refused => again(RetryReason::Refused),
        RequestOutcome::NotSent => node_failed(RetryReason::NotSent),
        RequestOutcome::Lost => node_failed(RetryReason::Lost),
        RequestOutcome::TimedOut => node_failed(RetryReason::TimedOut),
    }
}

fn is_transactional(operation: &Operation) -> bool {
    matches!(operation, Operation::TransactionStep(_))
        || operation.read_options().is_some_and(|at| at.policy == ReadPolicy::LeaderAtSnapshot)
}

// tidy: long because it is one table: what each error of a node means.
fn interpret_error(
    routes: &Routes,
    route: &Arc<Route>,
    node: NodeId,
    operation: &Operation,
    error: NodeError,
) -> AttemptResult {
    let (range_id, cause, message) = (route.descriptor.range_id, cause_of(&error), error.message);
    let retry = |reason, redirected| {
        AttemptResult::Retry(Retry { reason, why: None, range_id, redirected })
    };
    let not_ready = |why: String| {
        let why = Some(why).filter(|why| !why.is_empty());
        let reason =
            if cause == Cause::Reserved { RetryReason::Reserved } else { RetryReason::NotReady };
        AttemptResult::Retry(Retry { why, ..Retry::new(reason, range_id) })
    };
    let failure = match error.kind {
        Some(Kind::NotLeader(not_leader)) => {
            return retry(RetryReason::NotLeader, update_leader(routes, route, node, &not_leader));
        }
        Some(Kind::EpochMismatch(mismatch)) => {
            let redirected = update_ranges(routes, route, node, operation, &mismatch);
            return retry(RetryReason::EpochMismatch, redirected);
        }
        Some(Kind::RangeNotFound(_)) => {
            route.leader_failed(node);
            return retry(RetryReason::RangeNotFound, false);
        }
        Some(Kind::NotReady(_)) => return not_ready(message),
        Some(Kind::Overloaded(_)) => return retry(RetryReason::Overloaded, false),
        Some(Kind::NoTimestamp(_)) => return retry(RetryReason::NoTimestamp, false),
        Some(Kind::OutcomeUnknown(_)) if cause == Cause::RecordsCollected => {
            Failure::TransactionTooOld
        }
        Some(Kind::OutcomeUnknown(_)) | None => return retry(RetryReason::OutcomeUnknown, false),
        Some(Kind::ConditionFailed(failed)) => condition_failed(failed.current),
        Some(Kind::KeyLocked(intent)) => return AttemptResult::KeyLocked(Box::new(intent)),
        Some(Kind::AnswerTooLarge(answer)) => {
            return AttemptResult::AnswerTooLarge(answer.bytes);
        }
        Some(Kind::WriteConflict(conflict)) => {
            Failure::WriteConflict { key: conflict.key, version: Timestamp(conflict.version) }
        }
        Some(Kind::Deadlock(deadlock)) => {
            Failure::Deadlock { cycle: deadlock.cycle.into_iter().map(Timestamp).collect() }
        }
        Some(Kind::Aborted(_)) => Failure::Aborted,
        Some(Kind::TransactionTooOld(_)) => Failure::TransactionTooOld,
        Some(Kind::TooManyKeys(_)) => return AttemptResult::Failed(StepError::SeveralRanges),
        Some(Kind::WritesMismatch(_)) => {
            let text = "this transaction was committed, or is being committed, with other writes; begin a \
                         new one for these";
            Failure::invalid("token", text)
        }
        Some(Kind::Committed(committed)) => {
            Failure::AlreadyCommitted { version: Timestamp(committed.version) }
        }
        Some(Kind::CommitTooEarly(_)) => return AttemptResult::Failed(StepError::CommitTooEarly),
        // The snapshot was garbage collected: the transaction took too long, and may be run again.
        Some(Kind::Invalid(Invalid { too_old: true, .. })) if is_transactional(operation) => {
            Failure::Expired
        }
        Some(Kind::Invalid(Invalid { too_old: true, oldest_version, .. })) => {
            Failure::VersionTooOld { oldest: Timestamp(oldest_version) }
        }
        Some(Kind::Invalid(Invalid { request_id_reused: true, .. })) => {
            Failure::Invalid { field: REUSED_ID_FIELD, message }
        }
        Some(Kind::Invalid(_))
            if cause == Cause::FutureVersion
                && operation.read_options().is_some_and(|at| at.is_estimated) =>
        {
            return not_ready("the gateway's clock is ahead of placement's".to_owned());
        }
        Some(Kind::Invalid(_)) if cause == Cause::RowTooLarge => Failure::TooLarge { message },
        Some(Kind::Invalid(_)) if cause == Cause::UnknownSql => {
            let advice =
                "a storage node runs a release without this form of SQL; upgrade all processes";
            Failure::NotAvailable { feature: "query", message: format!("{advice} ({message})") }
        }
        Some(Kind::KeyspaceFull(full)) => Failure::KeyspaceFull { message, quota: full.quota },
        Some(Kind::ReadOnly(guard)) if guard.temporary => Failure::PrefixClosed { message },
        Some(Kind::ReadOnly(_)) => Failure::ReadOnly { message },
        Some(Kind::IncrementRefused(refused)) => {
            let reason = match refused.reason() {
                Reason::NotANumber => Refusal::NotANumber,
                Reason::Overflow => Refusal::Overflow,
            };
            Failure::IncrementRefused { reason, message }
        }
        Some(Kind::Invalid(_)) => Failure::Invalid { field: "request", message },
        Some(Kind::Fenced(_)) => Failure::Fenced { message },
        Some(Kind::StorageFull(_)) => Failure::StorageFull { message },
        // Only this replica is damaged, and another one is about to take over as leader, so retry.
        Some(Kind::Corrupt(corrupt)) if corrupt.is_local && route.descriptor.replicas.len() > 1 => {
            return not_ready(message);
        }
        Some(Kind::Corrupt(_)) => {
            tracing::error!(%range_id, %node, message, "corrupt data");
            Failure::Corrupt { message }
        }
    };
    AttemptResult::Failed(failure.into())
}

/// A node of 0.4.0 names the cause only in its message.
fn cause_of(error: &NodeError) -> Cause {
    match (error.cause(), error.message.as_str()) {
        (Cause::Unspecified, text) if text.starts_with("the read version is in the future") => {
            Cause::FutureVersion
        }
        (Cause::Unspecified, text) if text.starts_with("a row of the result takes") => {
            Cause::RowTooLarge
        }
        (Cause::Unspecified, text) if text.starts_with("line ") => Cause::UnknownSql,
        (Cause::Unspecified, text) if text.ends_with("its outcome may have been removed") => {
            Cause::RecordsCollected
        }
        (cause, _) => cause,
    }
}

/// The failure of a conditional write. `current` is the key's actual value, which is included if it fits into an error.
fn condition_failed(current: Option<NodeValue>) -> Failure {
    let current =
        current.filter(|current| current.found).map(|NodeValue { value, version, .. }| {
            let fits = value.len() <= ERROR_VALUE_BYTES_MAX;
            (if fits { detached(&value) } else { Bytes::new() }, Timestamp(version))
        });
    Failure::ConditionFailed { current }
}

/// Updates the leader of a route. Returns true if the node named another one.
fn update_leader(
    routes: &Routes,
    route: &Arc<Route>,
    node: NodeId,
    not_leader: &NotLeader,
) -> bool {
    let named =
        not_leader.leader.as_ref().map(|leader| NodeId(leader.node_id)).filter(|id| *id != node);
    let descriptor = not_leader.range.as_ref().map(RangeDescriptor::try_from);
    if let Some(Ok(descriptor)) = descriptor
        && descriptor.epoch.newer_than(route.descriptor.epoch)
    {
        routes.insert(descriptor, named);
    }
    match named {
        Some(leader) => route.set_leader(leader),
        None => route.leader_failed(node),
    }
    named.is_some()
}

/// Inserts the ranges that a node returned. Returns true if the operation has a new route now.
fn update_ranges(
    routes: &Routes,
    route: &Arc<Route>,
    node: NodeId,
    operation: &Operation,
    mismatch: &EpochMismatch,
) -> bool {
    for range in &mismatch.ranges {
        match RangeDescriptor::try_from(range) {
            // Skip unrelated ranges: a node lists all of its ranges when it refuses a request without keys.
            Ok(descriptor) if !descriptor.span.overlaps(&route.descriptor.span) => {}
            Ok(descriptor) => {
                // The replica that answered led the old range, so it probably leads the new ones, too.
                let leader = descriptor.replica_on(node).map(|replica| replica.node_id);
                routes.insert(descriptor, leader);
            }
            Err(error) => tracing::warn!(%error, %node, "a node sent an invalid range descriptor"),
        }
    }
    let renewed = routes.cached(&operation.position()).is_some_and(|now| {
        now.descriptor.epoch.version != route.descriptor.epoch.version
            || now.descriptor.range_id != route.descriptor.range_id
    });
    if !renewed {
        // The replica's descriptor is no newer than the cached one, so try another replica.
        route.leader_failed(node);
    }
    renewed
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::v1::error_detail::Kind;
    use tonic::Code;

    #[test]
    fn only_the_text_of_a_node_without_causes_is_read() {
        let error = |cause: Cause| NodeError {
            message: "line 1, column 8: unknown function".to_owned(),
            cause: cause.into(),
            kind: None,
        };
        assert_eq!(cause_of(&error(Cause::Unspecified)), Cause::UnknownSql);
        assert_eq!(cause_of(&error(Cause::Other)), Cause::Other);
    }

    #[test]
    fn a_failed_condition_carries_the_current_value_unless_it_is_large() {
        let current = |value: Vec<u8>| {
            Some(NodeValue { found: true, value: value.into(), version: 4, expiry_version: 0 })
        };
        let large = condition_failed(current(vec![7; ERROR_VALUE_BYTES_MAX + 1]));
        assert_eq!(large, Failure::ConditionFailed { current: Some((Bytes::new(), Timestamp(4))) });
        let failure = condition_failed(current(b"v".to_vec()));
        let Some(Kind::ConditionFailed(detail)) = failure.detail().kind else {
            panic!("a typed detail")
        };
        assert_eq!((detail.found, &detail.value[..], detail.version), (true, &b"v"[..], 4));
        assert_eq!(failure.code(), Code::FailedPrecondition);
    }
}
