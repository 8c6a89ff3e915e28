//! The Commit of a client's transaction: commits it, or prepares its next attempt.

use super::commit::{CommitPlan, commit};
use super::deleted_spans::DeletedSpans;
use super::read_set::ReadSet;
use super::reservation::MayWrite;
use super::restarts::Setback;
use super::retry_token::RetryToken;
use super::token::Token;
use super::write::Write;
use crate::dispatch::Dispatcher;
use crate::errors::{Failure, UnknownOutcome};
use futures::future::BoxFuture;
use rangedb_service::Budget;
use rangedb_types::Timestamp;
use std::sync::Arc;
use tokio::time::Instant;

/// The arguments of a Commit.
pub struct CommitInput {
    /// The writes, sorted by key, without duplicates. An optimistic transaction has some, or deletes spans.
    pub writes: Vec<Write>,
    pub deleted: DeletedSpans,
    /// Digest of the writes: see [`rangedb_types::TransactionId`].
    pub digest: u64,
    /// The reads of a serializable transaction.
    pub reads: Option<ReadSet>,
    /// The caller states that this is the first Commit with its token. A proxy may still repeat it.
    pub is_first: bool,
}

/// Commits a transaction, even if the call is cancelled. After a conflict, an optimistic transaction drops what the call
/// has `held`, and waits for its turn before it fails with `Lost`.
pub fn commit_transaction<'a>(
    dispatcher: &'a Arc<Dispatcher>,
    token: &'a Token,
    input: CommitInput,
    may_write: MayWrite<'a>,
    held: impl Send + 'static,
    budget: Budget,
) -> BoxFuture<'a, Result<Timestamp, Failure>> {
    Box::pin(async move {
        let now = dispatcher.estimated_now(budget.deadline).await?;
        let (received_at, age) = (Instant::now(), now.since(token.id));
        let Some(plan) = CommitPlan::of_transaction(token, now, input)? else {
            return Ok(token.id);
        };
        let (background, committed) = (Arc::clone(dispatcher), plan.clone());
        let committing = dispatcher.run_to_completion(async move {
            let _until_committed = held;
            Ok(commit(&background, committed, budget).await)
        });
        let Setback { failure, loser } = match committing.await? {
            Ok(version) => return Ok(version),
            Err(setback) => setback,
        };
        let may_run_again = failure.is_conflict()
            || matches!(failure, Failure::Unknown(UnknownOutcome::Transaction { .. }));
        if !may_run_again || token.pessimistic.is_some() {
            return Err(failure);
        }
        let lost = token.lost.and(token.id, received_at.elapsed(), budget);
        let retry_token = RetryToken::new(lost, move || plan.spans(), may_write).encode();
        // The time may have ended while a conflict was confirmed. The attempt then counts if it turns out to be lost.
        if let Failure::Unknown(UnknownOutcome::Transaction { id, primary, .. }) = failure {
            return Err(Failure::Unknown(UnknownOutcome::Transaction { id, primary, retry_token }));
        }
        let until = budget.waits_end.min(received_at + token.timeout.saturating_sub(age));
        let is_queued = match loser {
            Some(loser) => loser.wait_for_turn(lost, age + received_at.elapsed(), until).await,
            None => false,
        };
        Err(Failure::Lost { conflict: Box::new(failure), is_queued, retry_token })
    })
}
