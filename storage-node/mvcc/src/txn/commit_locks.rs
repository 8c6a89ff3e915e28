//! Prepares the intents of a pessimistic transaction for its commit, with the writes that came with the Commit.
//!
//! Two Commits of one transaction may have different writes, and reach its ranges in any order. A Commit passes only the
//! intents that are pessimistic, or prewritten exactly as it would leave them. So the sets are never mixed.
//!
//! Two tokens of one transaction may cover different keys, so a Commit does not pass all intents of another. Every
//! intent therefore gets the digest of its Commit, and shares only that Commit's outcome. It stays while another Commit
//! holds the primary (`check_primary`), which would not notice that it is gone.
//!
//! Without an `acquired_digest`, nodes of the previous release may take part. Then only the primary gets the digest.

use super::acquire::{COMMIT_PRIMARY_SEQUENCE, COMMIT_SEQUENCE, has_content};
use super::key_status::{KeyOutcome, load_key_history};
use super::prewrite::{prewrite_lock, value_mutations};
use super::{ActionError, PreparedWrite, Result, Transaction, WriteOp, scan_intents};
use crate::TombstoneSet;
use crate::record::LockRecord;
use bytes::Bytes;
use rangedb_engine::Snapshot;
use rangedb_types::{Span, TransactionId, planted};
use std::collections::BTreeMap;

/// One page of a transaction's intents, to be prewritten or committed.
pub struct PreparedLocks {
    pub writes: Vec<PreparedWrite>,
    /// Where the next page starts.
    pub resume: Option<Vec<u8>>,
}

/// Prepares at most `limit` intents of a span. `writes` replace their content; those outside the page are ignored.
pub fn prepare_locks(
    snapshot: &dyn Snapshot,
    txn: &Transaction,
    span: &Span,
    writes: &[(Bytes, WriteOp)],
    limit: usize,
) -> Result<PreparedLocks> {
    let any_attempt = TransactionId::new(txn.id.start_ts);
    let page = scan_intents(snapshot, span, limit, |lock| lock.id().matches(any_attempt))?;
    let lacks_intent = |key: &[u8]| {
        let is_in_page = span.contains(key) && page.resume.as_deref().is_none_or(|end| key < end);
        is_in_page && page.intents.binary_search_by(|(own, _)| own[..].cmp(key)).is_err()
    };
    let outcome = |key: &[u8]| {
        load_key_history(snapshot, &TombstoneSet::empty(), key, txn.id).map(|it| it.outcome)
    };
    if lacks_intent(&txn.primary) && outcome(&txn.primary)? == Some(KeyOutcome::WritesMismatch) {
        return Err(ActionError::WritesMismatch { key: txn.primary.clone() });
    }
    for (key, _) in writes.iter().filter(|(key, _)| lacks_intent(key)) {
        match outcome(key)? {
            None => return Err(ActionError::NotLocked { key: key.to_vec() }),
            Some(KeyOutcome::RolledBack) => return Err(ActionError::Aborted { key: key.to_vec() }),
            Some(KeyOutcome::WritesMismatch) => {
                return Err(ActionError::WritesMismatch { key: key.to_vec() });
            }
            // The primary tells whether this Commit has succeeded.
            Some(KeyOutcome::Committed(_)) => {}
        }
    }
    // As in `acquire`, a check does not replace a write.
    let changes = writes.iter().filter(|(_, write_op)| *write_op != WriteOp::Check);
    let changes: BTreeMap<_, _> = changes.map(|(key, write_op)| (&key[..], write_op)).collect();
    let writes = page.intents.into_iter().map(|(key, own)| {
        let write_op = changes.get(&key[..]).copied();
        prepare_lock(snapshot, txn, key, own, write_op)
    });
    Ok(PreparedLocks { writes: writes.collect::<Result<_>>()?, resume: page.resume })
}

fn prepare_lock(
    snapshot: &dyn Snapshot,
    txn: &Transaction,
    key: Vec<u8>,
    mut own: LockRecord,
    write_op: Option<&WriteOp>,
) -> Result<PreparedWrite> {
    txn.check_own(&key, &own)?;
    if !own.pessimistic {
        let is_same = match write_op {
            Some(write_op) => has_content(snapshot, &key, &own, write_op)?,
            None => own.sequence != COMMIT_SEQUENCE,
        };
        if !(planted!("commits-of-locks-are-mixed") || (is_same && own.id().matches(txn.id))) {
            return Err(ActionError::WritesMismatch { key });
        }
        return Ok(prewrite_lock(key.into(), own, Vec::new()));
    }
    let mut values = Vec::new();
    if let Some(write_op) = write_op {
        values = value_mutations(&key, own.start_ts, write_op, Some(&own));
        own = LockRecord {
            kind: write_op.kind(),
            short_value: write_op.short_value().map(|value| value.to_vec()),
            ttl_ms: write_op.ttl_ms(),
            sequence: COMMIT_SEQUENCE,
            ..own
        };
    }
    let (is_primary, all_have_digest) = (key == txn.primary, txn.acquired_digest != 0);
    let has_digest = (is_primary || all_have_digest) && !planted!("second-set-of-writes-accepted");
    own.writes_digest = if has_digest { txn.id.writes_digest } else { 0 };
    if is_primary && all_have_digest {
        own.sequence = COMMIT_PRIMARY_SEQUENCE;
    }
    Ok(prewrite_lock(key.into(), own, values))
}
