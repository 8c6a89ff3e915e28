//! The steps of transactions, and the keys that each one latches.

use crate::execution::latch::{Mode, Part, Scope};
use crate::execution::state::{StepKind, Traffic};
use crate::execution::write::WriteIdentity;
use bytes::Bytes;
use rangedb_mvcc::Value;
use rangedb_mvcc::txn::{
    FinalOutcome, Link, PrimaryStatus, PrimaryStatusQuery, SecondaryStatus, Transaction, WriteOp,
};
use rangedb_types::{Span, Timestamp, TransactionId};

/// Keys and spans that a serializable transaction has read, all of them in this range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadSet {
    pub keys: Vec<Bytes>,
    pub spans: Vec<Span>,
}

impl ReadSet {
    pub const fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.spans.is_empty()
    }

    /// The latches of a commit's `writes`, followed by those that keep these keys from being written.
    fn latch_parts(&self, writes: impl ExactSizeIterator<Item = Part>) -> Vec<Part> {
        let mut parts = Vec::with_capacity(writes.len() + 1 + self.spans.len());
        parts.extend(writes);
        if !self.keys.is_empty() {
            parts.push(Part { scope: Scope::keys(self.keys.clone()), mode: Mode::Read });
        }
        for span in &self.spans {
            parts.push(Part { scope: Scope::Span(span.clone()), mode: Mode::Read });
        }
        parts
    }
}

/// One step of a transaction in one range. See `docs/internals/transactions.md`.
#[derive(Clone, Debug)]
pub enum TransactionStep {
    Prewrite {
        transaction: Transaction,
        writes: Vec<(Bytes, WriteOp)>,
        /// For an async commit: all other keys of the transaction. They are stored in the primary's intent, if the
        /// primary is among the writes.
        secondaries: Option<Vec<Vec<u8>>>,
        /// The transaction must commit below this timestamp: the earliest expiry of a value in its snapshot, as far as
        /// the coordinator knows.
        commit_before: Option<Timestamp>,
        /// The step waits for recent intents of older transactions, instead of being refused.
        waits_for_older: bool,
    },
    /// Commits without intents. `reads` must be unchanged since the transaction's snapshot, and stay so until the
    /// commit is applied.
    OnePhaseCommit {
        transaction: Transaction,
        writes: Vec<(Bytes, WriteOp)>,
        reads: ReadSet,
    },
    Commit {
        id: TransactionId,
        commit_ts: Timestamp,
        keys: Vec<Bytes>,
        /// Set if the first key is the primary, and keys of other ranges are resolved later, followed by
        /// `MarkResolved`. Those keys lie in these spans, or anywhere if the list is empty.
        unresolved: Option<Vec<Span>>,
    },
    MarkResolved {
        id: TransactionId,
        primary: Bytes,
        commit_ts: Timestamp,
    },
    /// Independent steps of decided transactions: `Commit`, `ResolveKeys` and `MarkResolved`. Not empty.
    Resolutions(Vec<Self>),
    Rollback {
        id: TransactionId,
        keys: Vec<Bytes>,
    },
    CheckStatus {
        /// The executor replaces `query.now` by a fresh timestamp.
        query: PrimaryStatusQuery,
        /// True if the caller has met no intent of the transaction. Garbage collection may then have removed the
        /// primary's record, so a missing record does not prove a rollback.
        without_intent: bool,
    },
    CheckSecondaries {
        id: TransactionId,
        keys: Vec<Bytes>,
        rollback_if_absent: bool,
        /// The transaction must commit above this timestamp if one of the keys is not prewritten yet.
        push_above: Option<Timestamp>,
    },
    Resolve {
        final_outcome: FinalOutcome,
        span: Span,
    },
    ResolveKeys {
        final_outcome: FinalOutcome,
        keys: Vec<Bytes>,
    },
    /// Places pessimistic intents and returns the present values.
    Acquire {
        transaction: Transaction,
        writes: Vec<(Bytes, WriteOp)>,
        /// The bytes of larger values are omitted.
        value_bytes_max: usize,
    },
    /// Like `Acquire`, for the keys before the first one for which it would have to wait.
    TryAcquire {
        transaction: Transaction,
        writes: Vec<(Bytes, WriteOp)>,
        value_bytes_max: usize,
        /// For each write: transactions wait for its key. The executor fills it in.
        has_waiters: Vec<bool>,
    },
    /// Removes the pessimistic intents that were placed at these versions.
    Unlock {
        id: TransactionId,
        locks: Vec<(Bytes, Timestamp)>,
    },
    /// Turns a page of pessimistic intents into prewritten ones. `writes` replace their content.
    PrewriteSpan {
        transaction: Transaction,
        span: Span,
        writes: Vec<(Bytes, WriteOp)>,
    },
    /// Commits the pessimistic intents of a span, if there are few enough. For transactions whose keys all lie in one
    /// range. `reads` as in `OnePhaseCommit`.
    CommitSpan {
        transaction: Transaction,
        span: Span,
        /// Only these parts of the span are latched and committed, so that writes between them need not wait.
        parts: Vec<Span>,
        writes: Vec<(Bytes, WriteOp)>,
        reads: ReadSet,
    },
    /// Places an intent that deletes a span.
    DeleteSpan {
        transaction: Transaction,
        span: Span,
        identity: WriteIdentity,
        /// The transaction may also write keys of the span.
        has_writes: bool,
    },
    /// Removes values whose time to live is over, or that are evicted: each key whose newest version is still the given
    /// one. Only the storage node itself makes this step.
    RemoveValues {
        values: Vec<(Bytes, Timestamp)>,
    },
    Renew {
        id: TransactionId,
        primary: Bytes,
        lifetime_ms: u64,
        /// See [`rangedb_mvcc::txn::renew`].
        advance: Option<[u64; 2]>,
    },
    CheckReads {
        id: TransactionId,
        snapshot_ts: Timestamp,
        commit_ts: Timestamp,
        keys: Vec<Bytes>,
        /// The spans that were read, clipped to the range by the caller. Exactly one if there are no keys.
        spans: Vec<Span>,
    },
    /// Waits for the writes at or below `version`, and is refused if an intent may still change a key of the span.
    CheckIntents {
        span: Span,
        version: Timestamp,
    },
}

/// What a step has found at a key that it has locked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcquiredKey {
    pub value: Option<Value>,
    /// The value lacks its bytes.
    pub is_omitted: bool,
    /// The intent is new.
    pub is_placed: bool,
}

/// The result of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepResult {
    /// The largest minimum commit timestamp of the intents.
    Prewritten(Timestamp),
    /// Nothing was prewritten: a value in the snapshot expires at this timestamp, which the coordinator did not know.
    Expiring(Timestamp),
    /// One page of a span is prewritten. Holds the largest minimum commit timestamp, and where the next page begins.
    SpanPrewritten {
        min_commit_ts: Timestamp,
        resume: Option<Bytes>,
    },
    /// The latest committed values, and a timestamp at which they are the latest.
    Acquired {
        keys: Vec<AcquiredKey>,
        version: Timestamp,
        /// Since then, or since the start of the transaction, no key has had a commit or an expiry, or was waited for.
        untouched_since: Timestamp,
    },
    Committed(Timestamp),
    /// Replaces `Prewritten` and `Committed` for a link. `lost` counts the writes that lost under its conflict rule.
    Replicated {
        version: Timestamp,
        lost: usize,
    },
    PrimaryStatus(PrimaryStatus),
    SecondaryStatuses(Vec<SecondaryStatus>),
    /// One page of intents is resolved. Holds the start of the next page, if there is one.
    Resolved(Option<Bytes>),
    /// One page of reads is unchanged. Holds the start of the next page, if there is one.
    Checked(Option<Bytes>),
    /// The number of removed values.
    Removed(usize),
    /// The indexes of the resolutions that were not executed.
    Skipped(Vec<usize>),
    Done,
}

impl TransactionStep {
    fn writes(&self) -> &[(Bytes, WriteOp)] {
        match self {
            Self::Prewrite { writes, .. }
            | Self::OnePhaseCommit { writes, .. }
            | Self::Acquire { writes, .. }
            | Self::TryAcquire { writes, .. }
            | Self::PrewriteSpan { writes, .. }
            | Self::CommitSpan { writes, .. } => writes,
            _ => &[],
        }
    }

    /// True if the step places new values. Steps that resolve intents do not.
    pub fn adds_data(&self) -> bool {
        self.writes().iter().any(|(_, it)| it.value().is_some() || it.is_increment())
    }

    pub(super) fn has_increments(&self) -> bool {
        matches!(self, Self::Prewrite { writes, .. } | Self::OnePhaseCommit { writes, .. }
            if writes.iter().any(|(_, write_op)| write_op.is_increment()))
    }

    /// The link whose changes the step writes.
    pub(super) fn link(&self) -> Option<Link> {
        self.prewriting_transaction()?.link
    }

    /// True if the timestamp of the step must be aligned.
    pub(super) const fn is_aligned(&self) -> bool {
        matches!(self, Self::Prewrite { transaction, .. } | Self::OnePhaseCommit { transaction, .. }
            if transaction.is_aligned)
    }

    /// The reads of a one-phase commit, which no other request may write until the step is applied.
    pub(super) fn reads(&self) -> Option<&ReadSet> {
        match self {
            Self::OnePhaseCommit { reads, .. } | Self::CommitSpan { reads, .. } => {
                Some(reads).filter(|reads| !reads.is_empty())
            }
            _ => None,
        }
    }

    /// The latch of a commit: exclusive parts for its writes, and parts for its reads. `None` if the step latches just
    /// its scope.
    pub(super) fn latch_parts(&self) -> Option<Vec<Part>> {
        if let Self::CommitSpan { parts, reads, .. } = self {
            let exclusive = |part: &Span| {
                // The latch of a key is cheaper than that of a span.
                let scope = match part.end.strip_suffix(&[0]) {
                    Some(key) if key == part.start => Scope::Key(Bytes::copy_from_slice(key)),
                    _ => Scope::Span(part.clone()),
                };
                Part { scope, mode: Mode::Exclusive }
            };
            return Some(reads.latch_parts(parts.iter().map(exclusive)));
        }
        let reads = self.reads()?;
        let writes = Part { scope: self.scope()?, mode: Mode::Exclusive };
        Some(reads.latch_parts(std::iter::once(writes)))
    }

    /// For a status check: the timestamp of the read that waits for the answer, if the transaction can still commit
    /// below that timestamp. The range must then be closed there, so that the transaction's later prewrites commit
    /// above the read.
    pub(super) fn undecided_read(&self, result: &StepResult) -> Option<Timestamp> {
        match (self, result) {
            (Self::CheckStatus { query, .. }, StepResult::PrimaryStatus(PrimaryStatus::Absent)) => {
                query.push_above
            }
            (Self::CheckSecondaries { push_above, .. }, StepResult::SecondaryStatuses(states)) => {
                let open = |state: &SecondaryStatus| {
                    matches!(state, SecondaryStatus::Absent | SecondaryStatus::Pessimistic)
                };
                push_above.filter(|_| states.iter().any(open))
            }
            _ => None,
        }
    }

    /// What the step latches; `None` if it writes nothing.
    pub(super) fn scope(&self) -> Option<Scope> {
        Some(match self {
            Self::Prewrite { writes, .. }
            | Self::OnePhaseCommit { writes, .. }
            | Self::Acquire { writes, .. }
            | Self::TryAcquire { writes, .. } => {
                Scope::keys(writes.iter().map(|(key, _)| key.clone()).collect())
            }
            Self::Commit { keys, .. }
            | Self::Rollback { keys, .. }
            | Self::ResolveKeys { keys, .. }
            | Self::CheckSecondaries { keys, .. } => Scope::keys(keys.clone()),
            Self::CheckStatus { query, .. } => Scope::Key(Bytes::copy_from_slice(&query.primary)),
            Self::Renew { primary, .. } => Scope::Key(primary.clone()),
            Self::MarkResolved { primary, commit_ts, .. } => {
                Scope::Key(mark_latch(primary, *commit_ts))
            }
            // Each of the inner steps takes its own latch.
            Self::Resolutions(_) => return None,
            Self::PrewriteSpan { span, .. }
            | Self::CommitSpan { span, .. }
            | Self::Resolve { span, .. }
            | Self::DeleteSpan { span, .. } => Scope::Span(span.clone()),
            Self::RemoveValues { values } | Self::Unlock { locks: values, .. } => {
                Scope::keys(values.iter().map(|(key, _)| key.clone()).collect())
            }
            Self::CheckReads { .. } | Self::CheckIntents { .. } => return None,
        })
    }

    /// The smallest span that contains all keys of the step.
    pub fn span(&self) -> Span {
        let written = match self {
            Self::Resolutions(steps) => {
                steps.iter().map(Self::span).reduce(Span::hull).expect("there is a step")
            }
            Self::MarkResolved { primary, .. } => Span::of_key(primary),
            Self::CheckIntents { span, .. } => span.clone(),
            Self::CheckReads { keys, spans, .. } => match spans.first() {
                Some(span) => span.clone(),
                None => span_of_keys(keys.iter()),
            },
            _ => match self.scope().expect("a step that writes has a scope") {
                Scope::Span(span) => span,
                keys => span_of_keys(keys.listed().iter()),
            },
        };
        let Some(reads) = self.reads() else { return written };
        let keys = (!reads.keys.is_empty()).then(|| span_of_keys(reads.keys.iter()));
        reads.spans.iter().cloned().chain(keys).fold(written, Span::hull)
    }

    /// The transaction, if the step prewrites new changes or commits them in one phase.
    pub(super) const fn prewriting_transaction(&self) -> Option<&Transaction> {
        match self {
            Self::Prewrite { transaction, .. }
            | Self::OnePhaseCommit { transaction, .. }
            | Self::DeleteSpan { transaction, .. } => Some(transaction),
            _ => None,
        }
    }

    /// The transaction and its first key, if the step places pessimistic intents.
    pub(super) fn acquiring_transaction(&self) -> Option<(Timestamp, Bytes)> {
        let Self::Acquire { transaction, writes, .. } = self else { return None };
        Some((transaction.id.start_ts, writes.first()?.0.clone()))
    }

    /// Adds the step to the load of its range. Steps of different transactions count singly, as no split cuts them.
    pub fn record_work(&self, traffic: &Traffic) {
        let kind = match self {
            Self::Resolutions(steps) => return steps.iter().for_each(|it| it.record_work(traffic)),
            Self::Commit { .. }
            | Self::MarkResolved { .. }
            | Self::Resolve { .. }
            | Self::ResolveKeys { .. } => StepKind::Resolution,
            Self::Prewrite { .. }
            | Self::PrewriteSpan { .. }
            | Self::CheckReads { .. }
            | Self::CheckSecondaries { .. } => StepKind::Spanning,
            _ => StepKind::Local,
        };
        let bytes =
            self.writes().iter().map(|(key, it)| key.len() + it.value().map_or(0, Bytes::len));
        traffic.record_step(kind, &self.span(), bytes.sum());
    }
}

/// The artificial key that `MarkResolved` latches for one version of a primary.
///
/// The step changes nothing that reads and writes of the primary depend on, so the real key stays free. The latch only
/// excludes two other writers of the same record: another `MarkResolved`, after which garbage collection may remove the
/// record, and garbage collection itself when it reduces the record to a commit-only one.
pub fn mark_latch(primary: &[u8], version: Timestamp) -> Bytes {
    [primary, &[0], &version.0.to_be_bytes()].concat().into()
}

/// The smallest span that contains all of the keys.
pub fn span_of_keys<'a>(keys: impl Iterator<Item = &'a Bytes> + Clone) -> Span {
    let start = keys.clone().min().map_or_else(Vec::new, |key| key.to_vec());
    let end = keys.max().map_or_else(Vec::new, |key| Span::of_key(key).end);
    Span { start, end }
}
