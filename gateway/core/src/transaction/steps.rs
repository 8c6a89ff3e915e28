//! Single steps of transactions, each in one range.

use super::condensed_spans::CondensedSpans;
use super::range_batches::{for_each_key_batch, for_each_range};
use super::write::Write;
use crate::dispatch::{
    Dispatcher, Execution, KeyBound, Operation, Resolution, StepError, TransactionStep,
};
use crate::errors::Failure;
use bytes::Bytes;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{Intent, TransactionStepResult};
use rangedb_service::Budget;
use rangedb_types::{Span, Timestamp, TransactionId};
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
    let step = commit_step(id, (key, &[]), version, spans);
    match execute_step(dispatcher, step.into(), deadline.into()).await {
        Ok(_) => Ok(version),
        Err(StepError::Failed(Failure::AlreadyCommitted { version })) => Ok(version),
        Err(error) => Err(error),
    }
}

/// The step that commits a primary, and the sorted `secondaries` that follow it in its range.
pub(super) fn commit_step(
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
    let step = |keys| decided.keys_step(keys);
    for_each_key_batch(dispatcher, keys, deadline.into(), &step).await.map(drop)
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

pub(super) fn mark(id: TransactionId, primary: &Bytes, version: Timestamp) -> Resolution {
    let kind = Kind::MarkResolved(transaction_step::MarkResolved {
        id: Some(id.into()),
        commit_version: version.0,
        primary: primary.clone(),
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
