//! Single steps of transactions, each in one range.

use super::condensed_spans::CondensedSpans;
use super::range_batches::{for_each_batch, for_each_range};
use super::write::Write;
use crate::dispatch::{
    Dispatcher, Execution, KeyBound, Operation, Resolution, StepError, TransactionStep,
};
use crate::errors::Failure;
use bytes::Bytes;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::transaction_state::State;
use rangedb_proto::internal::v1::{Intent, TransactionStepResult};
use rangedb_service::Budget;
use rangedb_types::{Span, Timestamp, TransactionId};
use std::sync::Arc;
use tokio::time::Instant;
use wire::transaction_step::{self, Kind};

/// Executes a step on the leader of its range, with retries, also while the node is overloaded.
pub(super) async fn execute_step(
    dispatcher: &Dispatcher,
    step: TransactionStep,
    budget: Budget,
) -> Result<TransactionStepResult, StepError> {
    let execution = Execution::new(Instant::now(), budget, true);
    match dispatcher.execute_step(&Operation::TransactionStep(step), execution).await?.answer {
        Answer::TransactionStep(result) => Ok(result),
        _ => Err(Failure::unexpected_answer().into()),
    }
}

/// Executes a step on one key.
pub(super) async fn execute_at(
    dispatcher: &Dispatcher,
    key: &Bytes,
    kind: Kind,
    deadline: Instant,
) -> Result<TransactionStepResult, Failure> {
    Ok(execute_step(dispatcher, single_key_step(key, kind), deadline.into()).await?)
}

pub(super) fn single_key_step(key: &Bytes, kind: Kind) -> TransactionStep {
    TransactionStep { first: key.clone(), upper: KeyBound::Included(key.clone()), kind }
}

/// Gets the status of a transaction from its primary.
pub(super) async fn primary_status(
    dispatcher: &Dispatcher,
    primary: &Bytes,
    query: transaction_step::CheckStatus,
    deadline: Instant,
) -> Result<State, Failure> {
    let result = execute_at(dispatcher, primary, Kind::CheckStatus(query), deadline).await?;
    result.state.and_then(|state| state.state).ok_or_else(Failure::unexpected_answer)
}

/// Commits a primary. Returns the commit timestamp, which may be from an earlier call. The transaction's other intents
/// lie in `spans`; once they are resolved, [`mark_resolved`] must follow.
pub(super) async fn commit_primary(
    dispatcher: &Dispatcher,
    id: TransactionId,
    key: &Bytes,
    version: Timestamp,
    spans: &CondensedSpans,
    deadline: Instant,
) -> Result<Timestamp, StepError> {
    let step = commit(id, (key, &[]), version, spans);
    match execute_step(dispatcher, step.into(), deadline.into()).await {
        Ok(_) => Ok(version),
        Err(StepError::Failed(Failure::AlreadyCommitted { version })) => Ok(version),
        Err(error) => Err(error),
    }
}

/// As [`commit_primary`], for an async commit. The same step commits `secondaries`, which are sorted and follow the
/// primary in its range. Returns how many secondaries were committed: all or none.
pub(super) async fn commit_primary_with(
    dispatcher: &Arc<Dispatcher>,
    id: TransactionId,
    (primary, secondaries): (&Bytes, &[Write]),
    version: Timestamp,
    spans: &CondensedSpans,
    deadline: Instant,
) -> Result<usize, Failure> {
    let count = secondaries.len();
    let step = || commit(id, (primary, secondaries), version, spans);
    if dispatcher.try_resolve(step(), deadline).await {
        return Ok(count);
    }
    match Box::pin(execute_step(dispatcher, step().into(), deadline.into())).await {
        Ok(result) if result.secondaries_committed => Ok(count),
        Ok(_) | Err(StepError::Failed(Failure::AlreadyCommitted { .. })) => Ok(0),
        Err(StepError::SeveralRanges) => {
            Box::pin(commit_primary(dispatcher, id, primary, version, spans, deadline)).await?;
            Ok(0)
        }
        Err(error) => Err(error.into()),
    }
}

fn commit(
    id: TransactionId,
    (primary, secondaries): (&Bytes, &[Write]),
    version: Timestamp,
    spans: &CondensedSpans,
) -> Resolution {
    let kind = Kind::Commit(transaction_step::Commit {
        id: Some(id.into()),
        commit_version: version.0,
        keys: vec![primary.clone()],
        unresolved: true,
        secondaries: secondaries.iter().map(|write| write.key.clone()).collect(),
        intent_spans: spans.to_wire(),
    });
    let last = secondaries.last().map_or(primary, |write| &write.key);
    Resolution { first: primary.clone(), last: last.clone(), kind }
}

/// Rolls back one key permanently. Fails with `AlreadyCommitted` if the transaction has committed.
pub(super) async fn roll_back_key(
    dispatcher: &Dispatcher,
    id: TransactionId,
    key: &Bytes,
    deadline: Instant,
) -> Result<(), Failure> {
    let kind =
        Kind::Rollback(transaction_step::Rollback { id: Some(id.into()), keys: vec![key.clone()] });
    execute_at(dispatcher, key, kind, deadline).await.map(drop)
}

/// A transaction whose primary is resolved.
#[derive(Clone, Copy)]
pub(super) struct Decided<'a> {
    pub(super) id: TransactionId,
    pub(super) primary: &'a Bytes,
    /// `None` after a rollback.
    pub(super) version: Option<Timestamp>,
}

impl<'a> Decided<'a> {
    pub(super) fn of(intent: &'a Intent, version: Option<Timestamp>) -> Self {
        Self { id: transaction_of(intent), primary: &intent.primary, version }
    }

    /// The step that resolves the intents of some keys.
    pub(super) fn keys_step(self, keys: Vec<Bytes>) -> Kind {
        Kind::Resolve(transaction_step::Resolve { keys, ..self.to_wire() })
    }

    /// The step that resolves one page of the intents in a span.
    pub(super) fn span_step(self, start: &Bytes, end: &Bytes) -> Kind {
        let (start, end) = (start.clone(), end.clone());
        Kind::Resolve(transaction_step::Resolve { start, end, ..self.to_wire() })
    }

    fn to_wire(self) -> transaction_step::Resolve {
        transaction_step::Resolve {
            id: Some(self.id.into()),
            commit_version: self.version.unwrap_or_default().0,
            primary: self.primary.clone(),
            ..transaction_step::Resolve::default()
        }
    }
}

/// Resolves sorted keys of a transaction whose primary is resolved.
pub(super) async fn resolve_keys(
    dispatcher: &Dispatcher,
    decided: Decided<'_>,
    keys: &[Bytes],
    deadline: Instant,
) -> Result<(), Failure> {
    let step =
        |part: &[usize]| decided.keys_step(part.iter().map(|at| keys[*at].clone()).collect());
    let all = (0..keys.len()).collect();
    for_each_batch(dispatcher, keys, all, deadline.into(), &step).await.failure.map_or(Ok(()), Err)
}

/// Resolves an intent of a transaction whose primary is resolved.
pub(super) async fn resolve_intent(
    dispatcher: &Dispatcher,
    intent: &Intent,
    version: Option<Timestamp>,
    deadline: Instant,
) -> Result<(), Failure> {
    let decided = Decided::of(intent, version);
    match &intent.span_end {
        None => {
            let step = decided.keys_step(vec![intent.key.clone()]);
            execute_at(dispatcher, &intent.key, step, deadline).await.map(drop)
        }
        Some(end) => {
            let span = Span { start: intent.key.clone(), end: end.clone() };
            resolve_spans(dispatcher, decided, &[span], deadline).await
        }
    }
}

/// Resolves all intents of a transaction in some spans.
pub(super) async fn resolve_spans(
    dispatcher: &Dispatcher,
    decided: Decided<'_>,
    spans: &[Span<Bytes>],
    deadline: Instant,
) -> Result<(), Failure> {
    let resolve = |start: &Bytes, end: &Bytes| decided.span_step(start, end);
    for_each_range(dispatcher, spans, deadline.into(), &resolve).await
}

/// Records at the primary that all other keys of a committed transaction are resolved.
pub(super) async fn mark_resolved(
    dispatcher: &Dispatcher,
    id: TransactionId,
    primary: &Bytes,
    version: Timestamp,
    deadline: Instant,
) -> Result<(), Failure> {
    execute_at(dispatcher, primary, mark(id, primary, version).kind, deadline).await.map(drop)
}

/// As [`mark_resolved`], but lets the range's resolver batch the step with those of other transactions.
pub(super) async fn mark_in_background(
    dispatcher: &Arc<Dispatcher>,
    id: TransactionId,
    primary: &Bytes,
    version: Timestamp,
    deadline: Instant,
) -> Result<(), Failure> {
    if dispatcher.try_resolve(mark(id, primary, version), deadline).await {
        return Ok(());
    }
    Box::pin(mark_resolved(dispatcher, id, primary, version, deadline)).await
}

pub(super) fn mark(id: TransactionId, primary: &Bytes, version: Timestamp) -> Resolution {
    let commit_version = version.0;
    let kind = Kind::MarkResolved(transaction_step::MarkResolved {
        id: Some(id.into()),
        commit_version,
        primary: primary.clone(),
        more: Vec::new(),
    });
    Resolution { first: primary.clone(), last: primary.clone(), kind }
}

/// The transaction that an intent belongs to.
pub(super) fn transaction_of(intent: &Intent) -> TransactionId {
    intent.id.unwrap_or_default().into()
}

/// Makes the unknown outcome of a prewrite or a check of reads a definite failure. With two phases, only the commit of
/// the primary decides.
pub(super) fn undecided(failure: Failure) -> Failure {
    match failure {
        Failure::Unknown(_) => Failure::RangeUnavailable {
            range_id: rangedb_types::RangeId(0),
            why: "its writes could not be prewritten in time".to_owned(),
        },
        failure => failure,
    }
}
