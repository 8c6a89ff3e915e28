//! Prewrites, and commits in one phase.
//!
//! Both start with the same checks ([`prepare_write`]). Then the caller obtains a timestamp, and the prepared write
//! becomes an intent ([`PreparedWrite::into_intent`]) or directly a version ([`PreparedWrite::into_version`]).

use super::increment::{Addition, Increment};
use super::key_status::{KeyHistory, KeyOutcome, load_key_history};
use super::two_way::beats_local;
use super::{ActionError, Result, Transaction};
use crate::key::{encode_key, versioned_key};
use crate::read::expiry_at;
use crate::record::{
    LockKind, LockRecord, Origin, WriteKind, WriteRecord, encode_spans, encode_value,
};
use crate::write::{SHORT_VALUE_BYTES_MAX, expiry_and_origin};
use crate::{Mutation, TombstoneSet};
use bytes::Bytes;
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{Span, Timestamp, TransactionId};

/// What a transaction does to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOp {
    Put {
        value: Bytes,
        /// How long after the commit the value expires. Zero: it does not.
        ttl_ms: u64,
    },
    Delete,
    /// Writes nothing, and keeps other transactions from writing the key before the commit.
    Check,
    /// Only for [`prepare_write`], which turns it into a put.
    Increment(Increment),
    /// A put or delete that a link has copied from another cluster. It depends on nothing that the transaction has read.
    Replicated {
        value: Option<Bytes>,
        origin: Origin,
    },
}

impl WriteOp {
    /// The value of a put.
    pub const fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Put { value, .. } => Some(value),
            Self::Replicated { value, .. } => value.as_ref(),
            Self::Delete | Self::Check | Self::Increment(_) => None,
        }
    }

    pub const fn is_increment(&self) -> bool {
        matches!(self, Self::Increment(_))
    }

    /// True if changes of the key since the transaction's snapshot are no conflict.
    const fn ignores_snapshot(&self) -> bool {
        matches!(
            self,
            Self::Replicated { .. } | Self::Increment(Increment { is_checked: false, .. })
        )
    }

    const fn origin(&self) -> Option<Origin> {
        match self {
            Self::Replicated { origin, .. } => Some(*origin),
            _ => None,
        }
    }

    pub(super) const fn kind(&self) -> LockKind {
        match self {
            Self::Put { .. } | Self::Replicated { value: Some(_), .. } => LockKind::Put,
            Self::Delete | Self::Replicated { value: None, .. } => LockKind::Delete,
            Self::Check => LockKind::Check,
            Self::Increment(_) => panic!("an increment is stored as a put"),
        }
    }

    /// The value, if it is stored in the data family.
    pub(super) fn long_value(&self) -> Option<&Bytes> {
        self.value().filter(|value| value.len() > SHORT_VALUE_BYTES_MAX)
    }

    pub(super) const fn ttl_ms(&self) -> u64 {
        match self {
            Self::Put { ttl_ms, .. } | Self::Increment(Increment { ttl_ms, .. }) => *ttl_ms,
            Self::Delete | Self::Check | Self::Replicated { .. } => 0,
        }
    }

    /// The value, if it is stored in the intent or the write record.
    pub(super) fn short_value(&self) -> Option<&Bytes> {
        self.value().filter(|value| value.len() <= SHORT_VALUE_BYTES_MAX)
    }
}

/// A write of one key that has passed all checks, and waits for its timestamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreparedWrite {
    pub(super) key: Bytes,
    content: Content,
    /// The transaction's existing intent on the key.
    own: Option<LockRecord>,
    /// The value that the transaction's snapshot shows expires at this timestamp. At or above it the commit would be a
    /// conflict, because the transaction may depend on the value.
    snapshot_expiry: Option<Timestamp>,
    addition: Option<Box<Addition>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Content {
    New(WriteOp),
    /// The content of the existing intent, after these changes of its long value.
    Existing(Vec<Mutation>),
}

/// Checks whether a transaction may write a key. A write of a two-way link that loses becomes a check. Fails with
/// `Committed` if this transaction has already written the key.
pub fn prepare_write(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    txn: &Transaction,
    key: Bytes,
    write_op: WriteOp,
) -> Result<PreparedWrite> {
    let mut history = load_key_history(snapshot, tombstones, &key, txn.id)?;
    let origin = write_op.origin();
    let is_blind = txn.snapshot_ts.is_zero() || write_op.ignores_snapshot();
    if is_blind {
        history.newest_foreign = Timestamp::ZERO;
    }
    if !txn.snapshot_ts.is_zero() && history.newest_foreign > txn.snapshot_ts {
        // The conflict is certain, so the coordinator must not wait for a foreign intent first.
        history.lock.take_if(|lock| lock.start_ts != txn.id.start_ts);
    }
    let own = check_writable(history, txn, &key)?;
    let content = match (&own, origin.zip(txn.two_way())) {
        // An earlier call has prewritten the key.
        (Some(lock), _) if !lock.pessimistic => Content::Existing(Vec::new()),
        (_, Some((origin, rule)))
            if !beats_local(snapshot, tombstones, &key, origin.version, rule)? =>
        {
            Content::New(WriteOp::Check)
        }
        _ => Content::New(write_op),
    };
    let (content, addition) = match content {
        Content::New(WriteOp::Increment(increment)) => {
            let (put, addition) = increment.to_put(snapshot, tombstones, txn, &key)?;
            (Content::New(put), addition)
        }
        content => (content, None),
    };
    let snapshot_expiry = if is_blind || own.as_ref().is_some_and(|own| own.pessimistic) {
        None
    } else {
        expiry_at(snapshot, tombstones, &key, txn.snapshot_ts)?
            .filter(|expiry| *expiry > txn.snapshot_ts)
    };
    Ok(PreparedWrite { key, content, own, snapshot_expiry, addition })
}

/// [`prepare_write`] for a caller that knows the result: the key has no intent and no record of the transaction, and
/// neither a version nor an expiry above the transaction's snapshot, if there is one.
pub const fn prepare_checked_write(key: Bytes, write_op: WriteOp) -> PreparedWrite {
    PreparedWrite {
        key,
        content: Content::New(write_op),
        own: None,
        snapshot_expiry: None,
        addition: None,
    }
}

/// Prepares to prewrite a pessimistic intent of the transaction with the content of `own`. `values` change the data
/// family to match it.
pub(super) fn prewrite_lock(key: Bytes, own: LockRecord, values: Vec<Mutation>) -> PreparedWrite {
    PreparedWrite {
        key,
        content: Content::Existing(values),
        own: Some(own),
        snapshot_expiry: None,
        addition: None,
    }
}

/// Returns the transaction's existing intent, if any, after checking that the transaction may write the key.
pub(super) fn check_writable(
    history: KeyHistory,
    txn: &Transaction,
    key: &[u8],
) -> Result<Option<LockRecord>> {
    match history.outcome {
        Some(KeyOutcome::Committed(version)) => return Err(ActionError::Committed { version }),
        Some(KeyOutcome::RolledBack) => return Err(ActionError::Aborted { key: key.to_vec() }),
        Some(KeyOutcome::WritesMismatch) => {
            return Err(ActionError::WritesMismatch { key: key.to_vec() });
        }
        None => {}
    }
    match history.lock {
        // No other transaction could write the key since the intent was placed.
        Some(lock) if lock.id().matches(txn.id) => txn.check_own(key, &lock).map(|()| Some(lock)),
        Some(lock) if lock.start_ts == txn.id.start_ts => {
            Err(ActionError::WritesMismatch { key: key.to_vec() })
        }
        Some(lock) => Err(ActionError::KeyLocked { key: key.to_vec(), lock: Box::new(lock) }),
        None if !txn.snapshot_ts.is_zero() && history.newest_foreign > txn.snapshot_ts => {
            Err(ActionError::WriteConflict { key: key.to_vec(), version: history.newest_foreign })
        }
        None => Ok(None),
    }
}

impl PreparedWrite {
    /// True if the key has no intent of the transaction yet.
    pub const fn is_new(&self) -> bool {
        self.own.is_none()
    }

    /// The transaction's prewritten intent, if the key has one. Another call placed it and may already have decided
    /// on a commit timestamp.
    pub fn prewritten(&self) -> Option<&LockRecord> {
        self.own.as_ref().filter(|own| !own.pessimistic)
    }

    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// True if the commit leaves the key as it is.
    pub fn is_check(&self) -> bool {
        match &self.content {
            Content::New(write_op) => write_op.kind() == LockKind::Check,
            Content::Existing(_) => {
                self.own.as_ref().is_some_and(|own| own.kind == LockKind::Check)
            }
        }
    }

    /// When the value that the transaction's snapshot shows expires.
    pub const fn snapshot_expiry(&self) -> Option<Timestamp> {
        self.snapshot_expiry
    }

    /// Replaces it by the earliest expiry of all keys of the transaction.
    pub const fn set_snapshot_expiry(&mut self, expiry: Option<Timestamp>) {
        self.snapshot_expiry = expiry;
    }

    /// Checks that the value that the transaction's snapshot shows has not expired if the key is written at `version`.
    /// An expired value is a `WriteConflict`.
    pub fn check_expiry(&self, version: Timestamp) -> Result<()> {
        match self.snapshot_expiry.filter(|expiry| *expiry <= self.min_commit_ts_at(version)) {
            Some(version) => Err(ActionError::WriteConflict { key: self.key.to_vec(), version }),
            None => Ok(()),
        }
    }

    /// Refuses an increment that the key's value at `version` does not permit.
    pub fn check_increment(&self, version: Timestamp) -> Result<()> {
        match self.addition.as_ref().and_then(|addition| addition.refusal_at(version)) {
            Some(refusal) => Err(ActionError::IncrementRefused { key: self.key.to_vec(), refusal }),
            None => Ok(()),
        }
    }

    /// The `min_commit_ts` that the intent will have if it is written at `version`.
    pub fn min_commit_ts_at(&self, version: Timestamp) -> Timestamp {
        match &self.own {
            Some(own) if own.pessimistic => own.min_commit_ts.max(version),
            Some(own) => own.min_commit_ts,
            None => version,
        }
    }

    /// The approximate size of what it writes.
    pub fn byte_size(&self) -> usize {
        let value = match &self.content {
            Content::New(write_op) => write_op.value().map_or(0, Bytes::len),
            Content::Existing(_) => 0,
        };
        self.key.len() + value
    }

    /// The mutations that prewrite the key; none if it is prewritten already. `secondaries` are stored in the intent of
    /// an async commit's primary.
    pub fn into_intent(
        self,
        txn: &Transaction,
        min_commit_ts: Timestamp,
        secondaries: Option<Vec<Vec<u8>>>,
    ) -> Vec<Mutation> {
        let encoded = encode_key(&self.key);
        let (lock, mut mutations) = match (self.content, self.own) {
            (Content::Existing(_), Some(own)) if !own.pessimistic => return Vec::new(),
            (Content::Existing(values), own) => {
                let own = own.expect("existing content has an intent");
                let min_commit_ts = min_commit_ts.max(own.min_commit_ts);
                (LockRecord { pessimistic: false, min_commit_ts, secondaries, ..own }, values)
            }
            (Content::New(write_op), own) => {
                let values = value_mutations(&self.key, txn.id.start_ts, &write_op, own.as_ref());
                // A read may have pushed the pessimistic intent.
                let min_commit_ts =
                    own.map_or(min_commit_ts, |own| own.min_commit_ts.max(min_commit_ts));
                let lock = txn.lock(&write_op, min_commit_ts, false, secondaries);
                (LockRecord { sum: self.addition.and_then(|it| it.sum()), ..lock }, values)
            }
        };
        mutations.push(Mutation::put(Family::Lock, encoded, lock.encode()));
        mutations
    }

    /// The mutations that commit the key at `commit_ts`. They remove the transaction's intent, if there is one.
    pub fn into_version(self, txn: &Transaction, commit_ts: Timestamp) -> Vec<Mutation> {
        match (self.content, self.own) {
            (Content::Existing(values), own) => {
                let own = own.expect("existing content has an intent");
                let own = LockRecord { pessimistic: false, ..own };
                values.into_iter().chain(commit_intent(&self.key, &own, commit_ts, None)).collect()
            }
            (Content::New(write_op), own) => {
                let mut mutations =
                    value_mutations(&self.key, txn.id.start_ts, &write_op, own.as_ref());
                if own.is_some() {
                    mutations.push(Mutation::remove(Family::Lock, encode_key(&self.key)));
                }
                let short_value = write_op.short_value().map(Bytes::as_ref);
                let record = commit_record(write_op.kind(), txn.id, short_value);
                let (expiry, origin) =
                    expiry_and_origin(commit_ts, write_op.ttl_ms(), write_op.origin());
                let sum = self.addition.and_then(|it| it.sum());
                let record =
                    WriteRecord { expiry, origin, ..record }.with_sum(sum.as_deref(), commit_ts);
                mutations.push(put_record(&self.key, &record, commit_ts));
                mutations
            }
        }
    }
}

impl Transaction {
    pub(super) fn lock(
        &self,
        write_op: &WriteOp,
        min_commit_ts: Timestamp,
        pessimistic: bool,
        secondaries: Option<Vec<Vec<u8>>>,
    ) -> LockRecord {
        LockRecord {
            kind: write_op.kind(),
            pessimistic,
            start_ts: self.id.start_ts,
            writes_digest: self.id.writes_digest,
            min_commit_ts,
            lifetime_ms: self.lifetime_ms,
            sequence: self.sequence,
            primary: self.primary.clone(),
            short_value: write_op.short_value().map(|value| value.to_vec()),
            secondaries,
            ttl_ms: write_op.ttl_ms(),
            origin: write_op.origin(),
            sum: None,
            span: None,
        }
    }
}

/// The changes of the data family for a new intent: a long value is written, and the long value of the intent that it
/// replaces is removed.
pub(super) fn value_mutations(
    key: &[u8],
    start_ts: Timestamp,
    write_op: &WriteOp,
    own: Option<&LockRecord>,
) -> Vec<Mutation> {
    let data_key = || versioned_key(key, start_ts);
    match write_op.long_value() {
        Some(value) => vec![Mutation::put(Family::Data, data_key(), encode_value(value))],
        None if own.is_some_and(has_long_value) => vec![Mutation::remove(Family::Data, data_key())],
        None => Vec::new(),
    }
}

/// True if the intent's value is in the data family.
pub(super) const fn has_long_value(lock: &LockRecord) -> bool {
    matches!(lock.kind, LockKind::Put) && lock.short_value.is_none()
}

/// Replaces an intent by its write record. An intent that only checks the key becomes a commit-only record, so that a
/// repeated call does not take the transaction for one that never reached the key. `unresolved`: other keys of the
/// transaction may still have intents, in these spans; anywhere if there are none.
pub fn commit_intent(
    key: &[u8],
    lock: &LockRecord,
    commit_ts: Timestamp,
    unresolved: Option<&[Span]>,
) -> Vec<Mutation> {
    debug_assert!(commit_ts > lock.start_ts, "a transaction commits after its start");
    debug_assert!(
        commit_ts >= lock.min_commit_ts,
        "no intent is committed below a read that has passed it"
    );
    let record = commit_record(lock.kind, lock.id(), lock.short_value.as_deref());
    let (expiry, origin) = expiry_and_origin(commit_ts, lock.ttl_ms, lock.origin);
    let intent_spans = &encode_spans(unresolved.unwrap_or_default());
    let record =
        WriteRecord { unresolved: unresolved.is_some(), intent_spans, expiry, origin, ..record };
    let record = record.with_sum(lock.sum.as_deref(), commit_ts);
    vec![Mutation::remove(Family::Lock, encode_key(key)), put_record(key, &record, commit_ts)]
}

fn put_record(key: &[u8], record: &WriteRecord<'_>, commit_ts: Timestamp) -> Mutation {
    Mutation::put(Family::Write, versioned_key(key, commit_ts), record.encode())
}

fn commit_record(kind: LockKind, id: TransactionId, short_value: Option<&[u8]>) -> WriteRecord<'_> {
    let (kind, short_value) = match kind {
        LockKind::Put => (WriteKind::Put, short_value),
        LockKind::Delete => (WriteKind::Delete, None),
        LockKind::Check => (WriteKind::CommitOnly, None),
    };
    let record = WriteRecord::new(kind, id.start_ts);
    WriteRecord { writes_digest: id.writes_digest, short_value, ..record }
}
