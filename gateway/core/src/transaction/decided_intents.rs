//! Gets an operation past the intents of transactions that are committed or rolled back.
//!
//! A large transaction keeps intents for seconds after its commit was acknowledged. Resolving them as they are met would
//! cost an operation one round of consensus for each key. Therefore:
//!
//! 1. A read sends the outcome along, and the node treats the intents as if they were resolved.
//! 2. An operation that cannot do that resolves them: at first singly, and then on all of its keys, or in pages of its
//!    span, twice as many each time. These are writes, checks of reads, histories, and reads that meet the
//!    transaction again.

use super::steps::{Decided, execute_step, resolve_intent, resolve_keys, transaction_of};
use crate::dispatch::{Dispatcher, KeyBound, Operation, StepError, TransactionStep};
use crate::errors::Failure;
use crate::metrics;
use crate::routing::KeyPosition;
use bytes::Bytes;
use rangedb_proto::internal::v1::Intent;
use rangedb_proto::internal::v1::transaction_step::{Kind, Write};
use rangedb_types::{Timestamp, TransactionId, reaches};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// An operation resolves this many intents of one transaction singly before it resolves them in bulk. A page of intents
/// is costly, because it latches the rest of its span.
const SINGLE_INTENTS_MAX: u32 = 4;

/// The decided transactions that one operation has met.
#[derive(Default)]
pub(super) struct DecidedIntents {
    /// How often each transaction has blocked the operation. An attempt adds at most one to a count.
    meetings: BTreeMap<TransactionId, u32>,
}

impl DecidedIntents {
    /// Keeps the intent of a decided transaction from blocking the operation's next attempt, by resolving the intent or
    /// by adding the outcome to a read. `version` is the commit timestamp, or `None` after a rollback.
    pub(super) async fn pass(
        &mut self,
        dispatcher: &Dispatcher,
        operation: &mut Operation,
        intent: &Intent,
        version: Option<Timestamp>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        // The deletion of a span has only one intent in each range.
        if intent.span_end.is_some() {
            return resolve_intent(dispatcher, intent, version, deadline).await;
        }
        let id = transaction_of(intent);
        let meetings = *self.meetings.entry(id).and_modify(|count| *count += 1).or_insert(1);
        // An expired intent is resolved even if the read could pass it. Its coordinator may be gone, and every later
        // read of the key would need a status check.
        let is_expired = Timestamp(intent.expires_at) < dispatcher.timestamps.latest_seen();
        if meetings == 1 && add_outcome(operation, id, version) && !is_expired {
            return Ok(());
        }
        let Some(doublings) = meetings.checked_sub(SINGLE_INTENTS_MAX + 1) else {
            return resolve_intent(dispatcher, intent, version, deadline).await;
        };
        let keys = listed_keys(operation);
        if keys.binary_search(&intent.key).is_ok() {
            return resolve_keys(dispatcher, Decided::of(intent, version), &keys, deadline).await;
        }
        let (end, pages) = (span_end(operation, &intent.key), 2_u32.saturating_pow(doublings));
        resolve_pages(dispatcher, intent, end, version, pages, deadline).await
    }
}

/// The individual keys that a get or a step lists, sorted and without duplicates. Empty for other operations.
fn listed_keys(operation: &Operation) -> Vec<Bytes> {
    let (written, read): (&[Write], &[Bytes]) = match operation {
        Operation::Get { keys, .. } => (&[], keys),
        Operation::TransactionStep(step) => match &step.kind {
            Kind::Prewrite(it) => (&it.writes, &[]),
            Kind::Acquire(it) => (&it.writes, &[]),
            Kind::OnePhaseCommit(it) => {
                (&it.writes, it.reads.as_ref().map_or(&[][..], |it| &it.keys))
            }
            Kind::CheckReads(it) => (&[], &it.keys),
            _ => (&[], &[]),
        },
        _ => (&[], &[]),
    };
    let keys: BTreeSet<_> = written.iter().map(|write| &write.key).chain(read).cloned().collect();
    keys.into_iter().collect()
}

/// The end of the operation's span that contains the key; empty if it is unbounded or not known.
fn span_end(operation: &Operation, key: &Bytes) -> Bytes {
    let end = match operation {
        Operation::Scan(scan, _) => Some(&scan.end),
        Operation::Query(page) => Some(&page.wire.end),
        Operation::DeleteRange(delete, _) => Some(&delete.end),
        Operation::History(history, _) => {
            history.spans.iter().map(|it| &it.end).find(|end| *end > key)
        }
        Operation::TransactionStep(TransactionStep { upper: KeyBound::Excluded(end), .. }) => {
            Some(end)
        }
        _ => None,
    };
    end.filter(|end| *end > key).cloned().unwrap_or_default()
}

/// Adds the outcome of a transaction to a read. False if the operation needs the intents resolved.
fn add_outcome(operation: &mut Operation, id: TransactionId, version: Option<Timestamp>) -> bool {
    // A history finds changes by their write records, which exist only once committed intents are resolved.
    let needs_versions = matches!(operation, Operation::History(..));
    let Some(at) = operation.read_options_mut() else { return false };
    debug_assert!(!at.version.is_zero(), "a read that has met an intent has a version");
    match version.filter(|version| *version <= at.version) {
        None => at.bypass.push(id),
        Some(_) if needs_versions => return false,
        Some(version) => {
            metrics::READS_THROUGH_INTENTS.inc();
            at.committed.push((id, version));
        }
    }
    true
}

/// Resolves the intents of a transaction from `intent` up to `end` or the end of the range, with at most `pages`
/// requests.
async fn resolve_pages(
    dispatcher: &Dispatcher,
    intent: &Intent,
    end: Bytes,
    version: Option<Timestamp>,
    pages: u32,
    deadline: Instant,
) -> Result<(), Failure> {
    let mut first = intent.key.clone();
    let range_end = dispatcher.range_end(&KeyPosition::At(first.clone()), deadline).await?;
    let end = if reaches(&range_end, &end) { end } else { range_end };
    for _ in 0..pages {
        let kind = Decided::of(intent, version).span_step(&first, &end);
        let step = TransactionStep { first, upper: KeyBound::Excluded(end.clone()), kind };
        match execute_step(dispatcher, step, deadline.into()).await.map(|result| result.resume) {
            Ok(Some(resume)) => first = resume,
            // After a split, the next attempt of the operation meets the remaining intents.
            Ok(None) | Err(StepError::SeveralRanges) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
