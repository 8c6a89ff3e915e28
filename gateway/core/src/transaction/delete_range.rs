//! Deletes all keys of a span, atomically and at one version.
//!
//! A span in one range takes one request, unless it has to be reserved. Any other takes a transaction.
//! Invariant: the request has the caller's id in every
//! range, so a repeated call finds what an earlier one has done.

use super::commit::{CommitPlan, commit};
use super::deleted_spans::DeletedSpans;
use super::reservation::{ReservationPlan, begin_attempt};
use super::restarts::restart_after_conflicts;
use crate::dispatch::{Dispatcher, Execution, Operation, StepError};
use crate::errors::Failure;
use crate::routing::KeyPosition;
use bytes::Bytes;
use futures::future::BoxFuture;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{NodeCommitStatus, NodeDeleteRange, WriteIdentity};
use rangedb_service::Budget;
use rangedb_types::{Span, Timestamp, reaches};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::time::Instant;

/// Deletes every key of `[start, end)`; an empty `end` is unbounded.
/// After `Unknown` the deletion may have been applied; after any other failure it was not.
pub fn delete_range(
    dispatcher: &Arc<Dispatcher>,
    start: Bytes,
    end: Bytes,
    identity: WriteIdentity,
    budget: Budget,
) -> BoxFuture<'_, Result<Timestamp, Failure>> {
    Box::pin(async move {
        let (span, identity) = (&Span { start, end }, &identity);
        let maybe_applied = &AtomicBool::new(identity.retry);
        let attempt = |losses| async move {
            let identity = WriteIdentity { retry: maybe_applied.load(Relaxed), ..identity.clone() };
            let first = KeyPosition::At(span.start.clone());
            // The reservation needs no permission check: a caller that may delete the span may write all of it.
            let plan = ReservationPlan::after(losses, || vec![span.clone()], &|_, _| true);
            let is_in_one = plan.is_none()
                && reaches(&dispatcher.range_end(&first, budget.deadline).await?, &span.end);
            let deleted = if is_in_one {
                delete_in_one(dispatcher, span, identity, budget).await
            } else {
                delete_in_several(dispatcher, span, identity, plan, budget).await
            };
            match deleted {
                // The next attempt has the same request id, and so learns the outcome.
                Err(Failure::Unknown(_)) => {
                    maybe_applied.store(true, Relaxed);
                    return Err(Failure::Aborted.into());
                }
                // What a copy of the request may have deleted can no longer be found.
                Err(Failure::TransactionTooOld) => maybe_applied.store(true, Relaxed),
                Err(Failure::Fenced { .. }) => maybe_applied.store(false, Relaxed),
                // Within one range, the node has fenced off all earlier attempts before these refusals.
                Err(Failure::ReadOnly { .. } | Failure::PrefixClosed { .. }) if is_in_one => {
                    maybe_applied.store(false, Relaxed);
                }
                _ => {}
            }
            // A turn on one key is of no use for a span, so the deletion has no loser.
            Ok(deleted?)
        };
        match restart_after_conflicts(budget, attempt).await {
            Err(_) if maybe_applied.load(Relaxed) => {
                Err(Failure::outcome_unknown(identity.clone()))
            }
            done => done,
        }
    })
}

async fn delete_in_several(
    dispatcher: &Arc<Dispatcher>,
    span: &Span<Bytes>,
    identity: WriteIdentity,
    plan: Option<ReservationPlan>,
    budget: Budget,
) -> Result<Timestamp, Failure> {
    let (id, reserved) = begin_attempt(dispatcher, plan, budget.deadline).await?;
    let deleted = DeletedSpans::new(vec![span.clone()]);
    let primary = Arc::new(deleted.with_primary(Vec::new()));
    let plan = CommitPlan::blind(id, primary).deleting_as(deleted, identity.clone());
    let committed = commit(dispatcher, plan, budget).await.map_err(Failure::from);
    drop(reserved);
    if !(identity.retry && matches!(committed, Err(Failure::Fenced { .. }))) {
        return committed;
    }
    // The fence may name a key outside the span, and leave it in a split. One at the first key stops earlier attempts.
    let WriteIdentity { request_id, seen_version, .. } = identity;
    let status = NodeCommitStatus { key: span.start.clone(), request_id, seen_version };
    let execution = Execution::new(Instant::now(), budget, false);
    match dispatcher.execute(&Operation::CommitStatus(status), execution).await?.answer {
        Answer::CommitStatus(status) if status.committed => Ok(Timestamp(status.version)),
        Answer::CommitStatus(_) => committed,
        _ => Err(Failure::unexpected_answer()),
    }
}

async fn delete_in_one(
    dispatcher: &Dispatcher,
    span: &Span<Bytes>,
    identity: WriteIdentity,
    budget: Budget,
) -> Result<Timestamp, Failure> {
    let Span { start, end } = span.clone();
    let operation =
        Operation::DeleteRange(NodeDeleteRange { start, end, identity: None }, identity);
    let execution = Execution::new(Instant::now(), budget, false);
    match dispatcher.execute_step(&operation, execution).await.map(|done| done.answer) {
        Ok(Answer::Write(written)) => Ok(Timestamp(written.version)),
        Ok(_) => Err(Failure::unexpected_answer()),
        // The range was split, so the next attempt is a transaction.
        Err(StepError::SeveralRanges) => Err(Failure::Aborted),
        Err(error) => Err(error.into()),
    }
}
