//! Decodes the steps of transactions, and encodes their results.

use super::encode::intent;
use super::fields::{invalid, key, span};
use crate::execution::RequestError;
use crate::execution::txn::{ReadSet, StepResult, TransactionStep};
use crate::space::gc::AbandonedBatch;
use bytes::Bytes;
use rangedb_mvcc::record::Origin;
use rangedb_mvcc::txn::{
    ConflictRule, FinalOutcome, Increment, Link, PrimaryStatus, PrimaryStatusQuery,
    SecondaryStatus, Transaction, WriteOp,
};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_types::{Span, Timestamp, TransactionId};
use wire::transaction_state::{self, State};
use wire::transaction_step::{self, Kind, write};

/// The prefixes of the quotas that the commit of a step does not grow. Empty for other operations.
pub(super) fn balanced_quotas(operation: &wire::data_request::Operation) -> Vec<Bytes> {
    let wire::data_request::Operation::TransactionStep(step) = operation else { return Vec::new() };
    let transaction = match &step.kind {
        Some(Kind::Prewrite(step)) => step.transaction.as_ref(),
        Some(Kind::OnePhaseCommit(step)) => step.transaction.as_ref(),
        Some(Kind::PrewriteSpan(step) | Kind::CommitSpan(step)) => step.transaction.as_ref(),
        Some(Kind::DeleteSpan(step)) => step.transaction.as_ref(),
        _ => None,
    };
    transaction.map(|it| it.balanced_quotas.clone()).unwrap_or_default()
}

// tidy: long because it is one list: an arm for every kind.
pub(super) fn decode(step: wire::TransactionStep) -> Result<TransactionStep, RequestError> {
    let kind = step.kind.ok_or_else(|| invalid("the transaction step has no kind"))?;
    Ok(match kind {
        Kind::Prewrite(prewrite) => TransactionStep::Prewrite {
            transaction: transaction(prewrite.transaction)?,
            writes: writes(prewrite.writes)?,
            secondaries: prewrite
                .secondaries
                .map(|others| others.keys.iter().map(|key| key.to_vec()).collect()),
            commit_before: optional_version(prewrite.commit_before),
            waits_for_older: prewrite.waits_for_older,
        },
        Kind::OnePhaseCommit(commit) => TransactionStep::OnePhaseCommit {
            transaction: transaction(commit.transaction)?,
            writes: writes(commit.writes)?,
            reads: reads(commit.reads)?,
        },
        Kind::Commit(commit) => TransactionStep::Commit {
            id: id(commit.id)?,
            commit_ts: version(commit.commit_version)?,
            keys: keys([commit.keys, commit.secondaries].concat())?,
            unresolved: commit.unresolved.then_some(spans(&commit.intent_spans)?),
        },
        Kind::Acquire(acquire) => TransactionStep::Acquire {
            transaction: transaction(acquire.transaction)?,
            writes: pessimistic_writes(acquire.writes)?,
            value_bytes_max: acquire.value_bytes_max.map_or(usize::MAX, |it| it as usize),
        },
        Kind::TryAcquire(acquire) => TransactionStep::TryAcquire {
            transaction: transaction(acquire.transaction)?,
            writes: pessimistic_writes(acquire.writes)?,
            value_bytes_max: acquire.value_bytes_max.map_or(usize::MAX, |it| it as usize),
            has_waiters: Vec::new(),
        },
        Kind::Unlock(unlock) => {
            let keys = keys(unlock.locks.iter().map(|lock| lock.key.clone()).collect())?;
            let versions = unlock.locks.iter().map(|lock| Timestamp(lock.version));
            TransactionStep::Unlock {
                id: id(unlock.id)?,
                locks: keys.into_iter().zip(versions).collect(),
            }
        }
        Kind::PrewriteSpan(own) => TransactionStep::PrewriteSpan {
            transaction: transaction(own.transaction)?,
            span: span(&own.start, &own.end)?,
            writes: locked_writes(own.writes)?,
        },
        Kind::CommitSpan(own) => TransactionStep::CommitSpan {
            transaction: transaction(own.transaction)?,
            span: span(&own.start, &own.end)?,
            parts: match &own.parts[..] {
                [] => vec![span(&own.start, &own.end)?],
                parts => spans(parts)?,
            },
            writes: locked_writes(own.writes)?,
            reads: reads(own.reads)?,
        },
        Kind::DeleteSpan(delete) => TransactionStep::DeleteSpan {
            identity: super::decode::identity(delete.identity)?,
            transaction: transaction(delete.transaction)?,
            span: span(&delete.start, &delete.end)?,
            has_writes: delete.has_writes,
        },
        Kind::MarkResolved(mark) => TransactionStep::MarkResolved {
            primary: key(mark.primary)?,
            id: id(mark.id)?,
            commit_ts: version(mark.commit_version)?,
        },
        Kind::Rollback(roll_back) => {
            TransactionStep::Rollback { id: id(roll_back.id)?, keys: keys(roll_back.keys)? }
        }
        Kind::CheckStatus(status) => TransactionStep::CheckStatus {
            query: PrimaryStatusQuery {
                id: id(status.id)?,
                primary: key(status.primary)?.to_vec(),
                now: Timestamp::ZERO,
                push_above: optional_version(status.push_above),
                rollback_if_absent: status.rollback_if_absent,
            },
            without_intent: status.without_intent,
        },
        Kind::CheckSecondaries(states) => TransactionStep::CheckSecondaries {
            id: id(states.id)?,
            keys: keys(states.keys)?,
            rollback_if_absent: states.rollback_if_absent,
            push_above: optional_version(states.push_above),
        },
        Kind::Resolve(resolve) => decode_resolve(resolve)?,
        Kind::Resolutions(all) => decode_resolutions(all.steps)?,
        Kind::Renew(renew) => TransactionStep::Renew {
            id: id(renew.id)?,
            primary: key(renew.primary)?,
            lifetime_ms: renew.lifetime_ms,
            advance: (renew.digest_after != 0).then_some([renew.digest_before, renew.digest_after]),
        },
        Kind::CheckReads(check) => TransactionStep::CheckReads {
            id: id(check.id)?,
            snapshot_ts: version(check.snapshot_version)?,
            commit_ts: version(check.commit_version)?,
            keys: check.keys,
            spans: spans(&check.spans)?,
        },
        Kind::Reserve(_) | Kind::Queue(_) | Kind::Turn(_) => {
            unreachable!("it is decoded as an operation of its own")
        }
        Kind::CheckIntents(check) => TransactionStep::CheckIntents {
            span: span(&check.start, &check.end)?,
            version: version(check.version)?,
        },
    })
}

/// Cuts the spans of a step to the range that executes it, and checks that the range contains all of its keys.
/// The error is a span outside the range.
pub(super) fn restrict_to_range(
    mut step: TransactionStep,
    range: &Span,
) -> Result<TransactionStep, Span> {
    let cut = |span: &Span| range.intersect(span).ok_or_else(|| span.clone());
    match &mut step {
        TransactionStep::Resolve { span, .. } | TransactionStep::PrewriteSpan { span, .. } => {
            *span = cut(span)?
        }
        TransactionStep::CheckReads { keys, spans, .. } => {
            if let Some(key) = keys.iter().find(|key| !range.contains(key)) {
                return Err(Span::of_key(key));
            }
            *spans = spans.iter().map(cut).collect::<Result<_, _>>()?;
        }
        step => {
            let span = step.span();
            if !range.covers(&span) {
                return Err(span);
            }
        }
    }
    Ok(step)
}

fn decode_resolve(resolve: transaction_step::Resolve) -> Result<TransactionStep, RequestError> {
    let final_outcome = FinalOutcome {
        id: id(resolve.id)?,
        primary: (!resolve.primary.is_empty()).then(|| resolve.primary.to_vec()),
        commit_ts: optional_version(resolve.commit_version),
    };
    if resolve.keys.is_empty() {
        let span = span(&resolve.start, &resolve.end)?;
        return Ok(TransactionStep::Resolve { final_outcome, span });
    }
    Ok(TransactionStep::ResolveKeys { final_outcome, keys: keys(resolve.keys)? })
}

fn decode_resolutions(steps: Vec<wire::TransactionStep>) -> Result<TransactionStep, RequestError> {
    let is_resolution = |step: &wire::TransactionStep| match &step.kind {
        Some(Kind::Resolve(resolve)) => !resolve.keys.is_empty(),
        kind => matches!(kind, Some(Kind::Commit(_) | Kind::MarkResolved(_))),
    };
    if steps.is_empty() || !steps.iter().all(is_resolution) {
        return Err(invalid("resolutions consist of commits, resolutions of keys, and marks"));
    }
    steps.into_iter().map(decode).collect::<Result<_, _>>().map(TransactionStep::Resolutions)
}

fn version(version: u64) -> Result<Timestamp, RequestError> {
    if version == 0 { Err(invalid("a timestamp is missing")) } else { Ok(Timestamp(version)) }
}

fn optional_version(version: u64) -> Option<Timestamp> {
    (version != 0).then_some(Timestamp(version))
}

fn id(id: Option<wire::TransactionId>) -> Result<TransactionId, RequestError> {
    let id = TransactionId::from(id.unwrap_or_default());
    if id.start_ts.is_zero() { Err(invalid("a transaction's id is missing")) } else { Ok(id) }
}

pub(super) fn spans(spans: &[transaction_step::Span]) -> Result<Vec<Span>, RequestError> {
    spans.iter().map(|part| span(&part.start, &part.end)).collect()
}

fn reads(reads: Option<transaction_step::Reads>) -> Result<ReadSet, RequestError> {
    let reads = reads.unwrap_or_default();
    Ok(ReadSet { keys: reads.keys, spans: spans(&reads.spans)? })
}

fn keys(keys: Vec<Bytes>) -> Result<Vec<Bytes>, RequestError> {
    if keys.is_empty() || keys.iter().any(Bytes::is_empty) {
        return Err(invalid("a key is missing"));
    }
    Ok(keys)
}

fn transaction(
    transaction: Option<transaction_step::Transaction>,
) -> Result<Transaction, RequestError> {
    let transaction = transaction.ok_or_else(|| invalid("the step has no transaction"))?;
    Ok(Transaction {
        id: id(transaction.id)?,
        snapshot_ts: Timestamp(transaction.snapshot_version),
        primary: key(transaction.primary)?.to_vec(),
        lifetime_ms: transaction.lifetime_ms,
        sequence: transaction.sequence,
        acquired_digest: transaction.acquired_digest,
        is_aligned: transaction.aligned,
        link: transaction.link.map(|link| Link {
            id: link.id,
            two_way: link.two_way.then_some(ConflictRule {
                wins_ties: link.wins_ties,
                sent_after: Timestamp(link.sent_after_version),
            }),
        }),
    })
}

fn writes(writes: Vec<transaction_step::Write>) -> Result<Vec<(Bytes, WriteOp)>, RequestError> {
    if writes.is_empty() {
        return Err(invalid("the step has no writes"));
    }
    let mut wanted = Vec::with_capacity(writes.len());
    for write in writes {
        let origin = Origin {
            version: Timestamp(write.origin_version),
            expiry: optional_version(write.expiry_version),
        };
        let write_op = match write.write_op.ok_or_else(|| invalid("a write has no operation"))? {
            write::WriteOp::Put(value) if !origin.version.is_zero() => {
                WriteOp::Replicated { value: Some(value), origin }
            }
            write::WriteOp::Delete(_) if !origin.version.is_zero() => {
                WriteOp::Replicated { value: None, origin: Origin { expiry: None, ..origin } }
            }
            write::WriteOp::Put(value) => WriteOp::Put {
                value,
                ttl_ms: super::decode::put_ttl_ms(write.ttl_ms, write.is_permanent),
            },
            write::WriteOp::Delete(_) => WriteOp::Delete,
            write::WriteOp::Check(_) => WriteOp::Check,
            write::WriteOp::Increment(transaction_step::Increment { delta, check }) => {
                WriteOp::Increment(Increment { delta, ttl_ms: write.ttl_ms, is_checked: check })
            }
        };
        wanted.push((key(write.key)?, write_op));
    }
    Ok(wanted)
}

fn locked_writes(
    wire: Vec<transaction_step::Write>,
) -> Result<Vec<(Bytes, WriteOp)>, RequestError> {
    if wire.is_empty() { Ok(Vec::new()) } else { pessimistic_writes(wire) }
}

fn pessimistic_writes(
    wire: Vec<transaction_step::Write>,
) -> Result<Vec<(Bytes, WriteOp)>, RequestError> {
    let writes = writes(wire)?;
    if writes.iter().any(|(_, write_op)| write_op.is_increment()) {
        return Err(invalid("a pessimistic intent cannot be an increment"));
    }
    Ok(writes)
}

pub(super) fn encode_result(step: StepResult) -> Answer {
    let mut result = wire::TransactionStepResult::default();
    match step {
        StepResult::Prewritten(version) => result.version = version.0,
        StepResult::Committed(version) => {
            result.version = version.0;
            result.secondaries_committed = true;
        }
        StepResult::Replicated { version, lost } => {
            result.version = version.0;
            result.lost_writes = lost as u64;
        }
        StepResult::Expiring(expiry) => result.expiry_version = expiry.0,
        StepResult::PrimaryStatus(status) => result.state = Some(encode_primary_status(status)),
        StepResult::SecondaryStatuses(states) => {
            result.states = states.into_iter().map(encode_secondary_status).collect()
        }
        StepResult::SpanPrewritten { min_commit_ts, resume } => {
            result.version = min_commit_ts.0;
            result.resume = resume;
        }
        StepResult::Acquired { keys, version, untouched_since } => {
            (result.placed, result.omitted) =
                keys.iter().map(|it| (it.is_placed, it.is_omitted)).unzip();
            result.untouched_since = untouched_since.0;
            // With a version and no values, the credit of the stream would take the answer for a very fast write.
            result.version = if keys.is_empty() { 0 } else { version.0 };
            result.values = keys.into_iter().map(|it| super::encode::value(it.value)).collect();
        }
        StepResult::Resolved(resume) | StepResult::Checked(resume) => result.resume = resume,
        StepResult::Skipped(steps) => result.skipped = steps.iter().map(|at| *at as u64).collect(),
        StepResult::Removed(_) | StepResult::Done => {}
    }
    Answer::TransactionStep(result)
}

fn encode_primary_status(status: PrimaryStatus) -> wire::TransactionState {
    let state = match status {
        PrimaryStatus::Committed(version) => State::Committed(version.0),
        PrimaryStatus::RolledBack => State::RolledBack(transaction_state::Nothing {}),
        PrimaryStatus::Pending(lock) => {
            State::Intent(intent(Bytes::from(lock.primary.clone()), &lock))
        }
        PrimaryStatus::Absent => State::Absent(transaction_state::Nothing {}),
    };
    wire::TransactionState { state: Some(state) }
}

/// The gateway needs only the kind of intent of a secondary key, and its minimum commit timestamp.
fn encode_secondary_status(status: SecondaryStatus) -> wire::TransactionState {
    let state = match status {
        SecondaryStatus::Prewritten { min_commit_ts } => State::Intent(wire::Intent {
            min_commit_version: min_commit_ts.0,
            ..wire::Intent::default()
        }),
        SecondaryStatus::Pessimistic => {
            State::Intent(wire::Intent { pessimistic: true, ..wire::Intent::default() })
        }
        SecondaryStatus::Committed(version) => State::Committed(version.0),
        SecondaryStatus::RolledBack => State::RolledBack(transaction_state::Nothing {}),
        SecondaryStatus::Absent => State::Absent(transaction_state::Nothing {}),
    };
    wire::TransactionState { state: Some(state) }
}

/// Encodes the abandoned intents and records that a gateway has to resolve.
pub(super) fn encode_abandoned(batch: AbandonedBatch) -> wire::TakeAbandonedIntentsResponse {
    let intents = batch.intents.into_iter().map(|(key, lock)| intent(key, &lock));
    let primaries = batch.primaries.into_iter().map(|primary| wire::UnresolvedPrimary {
        key: primary.key.into(),
        id: Some(primary.id.into()),
        commit_version: primary.version.0,
        intent_spans: primary.spans.into_iter().map(Into::into).collect(),
    });
    wire::TakeAbandonedIntentsResponse {
        intents: intents.collect(),
        primaries: primaries.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolutions_contain_no_other_steps() {
        let step = |kind| wire::TransactionStep { kind: Some(kind) };
        let id = Some(TransactionId::new(Timestamp(1)).into());
        let resolve = |keys| {
            step(Kind::Resolve(transaction_step::Resolve { id, keys, ..Default::default() }))
        };
        let steps = vec![resolve(vec!["a".into()])];
        assert!(decode_resolutions(steps.clone()).is_ok());
        let nested = step(Kind::Resolutions(transaction_step::Resolutions { steps }));
        for steps in [Vec::new(), vec![resolve(Vec::new())], vec![nested]] {
            assert!(matches!(decode_resolutions(steps), Err(RequestError::Invalid(_))));
        }
    }

    #[test]
    fn a_step_is_restricted_to_its_range() {
        let span = |start: &str, end: &str| Span { start: start.into(), end: end.into() };
        let range = span("c", "m");
        let check = |keys: &[&'static str], spans| TransactionStep::CheckReads {
            id: TransactionId::new(Timestamp(1)),
            snapshot_ts: Timestamp(1),
            commit_ts: Timestamp(2),
            keys: keys.iter().map(|key| Bytes::from_static(key.as_bytes())).collect(),
            spans,
        };
        let cut = restrict_to_range(check(&["c", "l"], vec![span("a", "d")]), &range);
        assert!(
            matches!(cut, Ok(TransactionStep::CheckReads { spans, .. }) if spans == [span("c", "d")])
        );
        let foreign = restrict_to_range(check(&["c", "m"], Vec::new()), &range).map(drop);
        assert_eq!(foreign, Err(Span::of_key(b"m")));
        let elsewhere = restrict_to_range(check(&[], vec![span("m", "n")]), &range).map(drop);
        assert_eq!(elsewhere, Err(span("m", "n")));
    }
}
