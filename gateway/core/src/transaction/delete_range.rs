//! Deletes all keys of a span, atomically and at one version.
//!
//! A span in one range takes one request, any other a transaction. Invariant: the request has the caller's id in every
//! range, so a repeated call finds what an earlier one has done.

use super::commit::delete_span;
use super::reservation::{ReservationPlan, begin_attempt};
use super::restarts::{PAUSE_MAX, Restarts};
use crate::dispatch::{Dispatcher, Execution, Operation};
use crate::errors::Failure;
use crate::routing::KeyPosition;
use bytes::Bytes;
use futures::future::BoxFuture;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{NodeDeleteRange, WriteIdentity};
use rangedb_types::{Span, Timestamp, reaches};
use std::sync::Arc;
use tokio::time::Instant;

/// Deletes every key of `[start, end)`; an empty `end` is unbounded.
/// After `OutcomeUnknown` the deletion may have been applied; after any other failure it was not.
pub fn delete_range(
    dispatcher: &Arc<Dispatcher>,
    start: Bytes,
    end: Bytes,
    mut identity: WriteIdentity,
    deadline: Instant,
) -> BoxFuture<'_, Result<Timestamp, Failure>> {
    Box::pin(async move {
        let mut restarts = Restarts::new(deadline);
        loop {
            let range_end = dispatcher.range_end(&KeyPosition::At(start.clone()), deadline).await;
            let range_end = match range_end {
                Ok(range_end) => range_end,
                Err(failure) => return Err(final_failure(identity, restarts.failure(failure))),
            };
            let is_in_one = reaches(&range_end, &end);
            let span = Span { start: start.clone(), end: end.clone() };
            let deleted = if is_in_one {
                delete_in_one(dispatcher, span, identity.clone(), deadline).await
            } else {
                delete_in_several(dispatcher, span, identity.clone(), restarts.losses, deadline)
                    .await
            };
            match deleted {
                // The ranges have changed, or another transaction was in the way. Nothing was deleted.
                Err(
                    failure @ (Failure::SeveralRanges
                    | Failure::KeyLocked { .. }
                    | Failure::Aborted),
                ) => {
                    // A turn in the wait queue of one key is of no use for a span. The deletion pauses instead, and
                    // reserves the span after several lost attempts.
                    restarts
                        .after(failure, None, dispatcher.nodes.longest_round_trip())
                        .await
                        .map_err(|it| final_failure(identity.clone(), it))?;
                }
                // The next attempt has the same request id, and so learns the outcome.
                Err(failure @ Failure::OutcomeUnknown { .. }) => {
                    if Instant::now() + PAUSE_MAX >= deadline {
                        return Err(failure);
                    }
                    identity.retry = true;
                    restarts.at_once();
                }
                // What a copy of the request may have deleted can no longer be found.
                Err(Failure::TransactionTooOld) => return Err(Failure::outcome_unknown(identity)),
                Ok(version) => return Ok(version),
                // Within one range these refusals are definite: the node has first fenced off all earlier attempts.
                Err(failure @ (Failure::ReadOnly { .. } | Failure::PrefixClosed { .. }))
                    if is_in_one =>
                {
                    return Err(failure);
                }
                Err(failure) => return Err(final_failure(identity, restarts.failure(failure))),
            }
        }
    })
}

/// The failure to report after the last attempt: `OutcomeUnknown` if an earlier attempt may have been applied and was
/// not fenced.
fn final_failure(identity: WriteIdentity, failure: Failure) -> Failure {
    if identity.retry && !matches!(failure, Failure::Fenced { .. }) {
        return Failure::outcome_unknown(identity);
    }
    failure
}

async fn delete_in_several(
    dispatcher: &Arc<Dispatcher>,
    span: Span<Bytes>,
    identity: WriteIdentity,
    losses: usize,
    deadline: Instant,
) -> Result<Timestamp, Failure> {
    // The reservation needs no permission check: a caller that may delete the span may write all of it.
    let plan = ReservationPlan::after(losses, || vec![span.clone()], &|_, _| true);
    let (id, _reserved) = begin_attempt(dispatcher, plan, deadline).await?;
    delete_span(dispatcher, id, span, identity, deadline).await
}

async fn delete_in_one(
    dispatcher: &Dispatcher,
    Span { start, end }: Span<Bytes>,
    identity: WriteIdentity,
    deadline: Instant,
) -> Result<Timestamp, Failure> {
    let operation =
        Operation::DeleteRange(NodeDeleteRange { start, end, identity: None }, identity);
    let execution = Execution::new(Instant::now(), deadline, false);
    match dispatcher.execute(&operation, execution).await?.answer {
        Answer::Write(written) => Ok(Timestamp(written.version)),
        _ => Err(Failure::unexpected_answer()),
    }
}
