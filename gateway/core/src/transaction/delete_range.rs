//! Deletes all keys of a span, atomically and at one version.
//!
//! Owns: the choice between one request, if the span lies in one range, and a transaction. Must not know: links.
//! Invariant: the request has the caller's id in every range, so a repeated call finds what an earlier one has done.

use super::commit::delete_span;
use crate::backoff::Backoff;
use crate::dispatch::{AttemptFailures, Dispatcher, Execution, Operation};
use crate::errors::Failure;
use crate::routing::{KeyPosition, reaches};
use bytes::Bytes;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{NodeDeleteRange, WriteIdentity};
use rangedb_types::Timestamp;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Pauses before the deletion is tried again after a conflict.
const PAUSE_FIRST: Duration = Duration::from_millis(4);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Deletes every key of `[start, end)`; an empty `end` is unbounded.
///
/// # Errors
/// `OutcomeUnknown` if the deletion may have been applied; after any other failure it was not.
pub async fn delete_range(
    dispatcher: &Arc<Dispatcher>,
    start: Bytes,
    end: Bytes,
    mut identity: WriteIdentity,
    deadline: Instant,
) -> Result<Timestamp, Failure> {
    let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
    let mut failures = AttemptFailures::until(deadline);
    loop {
        let began = Instant::now();
        let range_end = dispatcher.range_end(&KeyPosition::At(start.clone()), deadline).await;
        let range_end = match range_end {
            Ok(range_end) => range_end,
            Err(failure) => return Err(final_failure(identity, failures.add(began, failure))),
        };
        let is_in_one = reaches(&range_end, &end);
        let span = (start.clone(), end.clone());
        let deleted = if is_in_one {
            delete_in_one(dispatcher, span, identity.clone(), deadline).await
        } else {
            delete_span(dispatcher, span, identity.clone(), deadline).await
        };
        match deleted {
            // The ranges have changed, or another transaction was in the way. Nothing was deleted.
            Err(
                failure @ (Failure::SeveralRanges | Failure::KeyLocked { .. } | Failure::Aborted),
            ) => {
                let failure = failures.add(began, failure);
                let pause = backoff.pause();
                if Instant::now() + pause >= deadline {
                    return Err(final_failure(identity, failure));
                }
                tokio::time::sleep(pause).await;
            }
            // The next attempt finds out.
            Err(failure @ Failure::OutcomeUnknown { .. }) => {
                if Instant::now() + PAUSE_MAX >= deadline {
                    return Err(failure);
                }
                identity.retry = true;
            }
            Ok(version) => return Ok(version),
            Err(failure) => return Err(final_failure(identity, failures.add(began, failure))),
        }
    }
}

/// The failure to report after the last attempt: it does not tell what became of earlier ones.
fn final_failure(identity: WriteIdentity, failure: Failure) -> Failure {
    if identity.retry && !matches!(failure, Failure::Fenced { .. }) {
        return Failure::outcome_unknown(identity);
    }
    failure
}

async fn delete_in_one(
    dispatcher: &Dispatcher,
    (start, end): (Bytes, Bytes),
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
