//! Validates the reads of a serializable transaction (CockroachDB: read refresh).

use super::key_status::{KeyHistory, load_key_history};
use super::{ActionError, Result};
use crate::dead_runs::{GapSkipper, PartsToRead, Skip};
use crate::key::{bounds, decode_key, split_version};
use crate::lock_family::find_intent;
use crate::read::expiry_at;
use crate::record::{LockRecord, WriteRecord};
use crate::{PageWork, TombstoneSet};
use bytes::Bytes;
use rangedb_engine::{Family, Snapshot};
use rangedb_types::key::is_system_key;
use rangedb_types::{Span, Timestamp, TransactionId, planted};

/// The result of a check that found no conflict.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckedReads {
    /// Where the check has to continue: the rest of this span and the spans after it are not checked.
    pub resume: Option<Vec<u8>>,
    /// The first of the read values to expire, with its key. A commit at or above this timestamp is a conflict.
    pub expires: Option<(Timestamp, Vec<u8>)>,
}

impl CheckedReads {
    fn add_expiry(&mut self, expiry: Option<Timestamp>, snapshot_ts: Timestamp, key: &[u8]) {
        let is_first = |expiry: &Timestamp| {
            *expiry > snapshot_ts && self.expires.as_ref().is_none_or(|(first, _)| expiry < first)
        };
        if let Some(expiry) = expiry.filter(is_first) {
            self.expires = Some((expiry, key.to_vec()));
        }
    }

    /// Fails with `WriteConflict` if one of the values that were read has expired at `commit_ts`.
    pub fn check_expiry(&self, commit_ts: Timestamp) -> Result<()> {
        match &self.expires {
            Some((expiry, key)) if *expiry <= commit_ts => {
                Err(ActionError::WriteConflict { key: key.clone(), version: *expiry })
            }
            _ => Ok(()),
        }
    }
}

/// Checks that reads of keys and spans (cut to the range) return the same at `commit_ts` as at `snapshot_ts`. The
/// caller guarantees that the range accepts no more writes at or below `commit_ts`. The check stops after about
/// `limit` keys of a span, or when the [`PageWork`] of all spans is spent.
///
/// Fails with `WriteConflict` if a read differs, and with `KeyLocked` if an intent may become a version at or below
/// `commit_ts`.
pub fn check_reads(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    id: TransactionId,
    (snapshot_ts, commit_ts): (Timestamp, Timestamp),
    keys: &[impl AsRef<[u8]>],
    spans: &[Span],
    limit: usize,
) -> Result<CheckedReads> {
    let mut checked = CheckedReads::default();
    for key in keys.iter().map(AsRef::as_ref) {
        let KeyHistory { lock, newest_foreign, .. } =
            load_key_history(snapshot, tombstones, key, id)?;
        if let Some(lock) = lock {
            check_lock(id, commit_ts, key, lock)?;
        }
        if newest_foreign > snapshot_ts {
            return Err(ActionError::WriteConflict { key: key.to_vec(), version: newest_foreign });
        }
        checked.add_expiry(expiry_at(snapshot, tombstones, key, snapshot_ts)?, snapshot_ts, key);
    }
    let mut work = PageWork::default();
    for span in spans {
        let timestamps = (snapshot_ts, commit_ts);
        checked.resume = check_versions(
            snapshot,
            tombstones,
            id,
            snapshot_ts,
            span,
            (limit, &mut work),
            &mut checked,
        )?;
        let part = match &checked.resume {
            Some(resume) => Span { start: span.start.clone(), end: resume.clone() },
            None => span.clone(),
        };
        check_locks(snapshot, tombstones, id, timestamps, &part)?;
        if checked.resume.is_some() {
            return Ok(checked);
        }
    }
    Ok(checked)
}

/// Checks that only the transaction has changed a span since `snapshot_ts`, without reading the span. `written` are keys of
/// the write family that include all versions above `snapshot_ts`, as the Raft log names them. Intents are ignored.
pub fn check_unwritten(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    (id, snapshot_ts): (TransactionId, Timestamp),
    span: &Span,
    written: &[Bytes],
) -> Result<()> {
    let bounds = bounds(span);
    let inside =
        written.iter().filter(|it| (&bounds.lower[..]..&bounds.upper[..]).contains(&&it[..]));
    for write_key in inside {
        let (encoded, version) = split_version(Family::Write, write_key)?;
        if version > snapshot_ts
            && let Some(stored) = snapshot.get(Family::Write, write_key)?
        {
            let (record, key) =
                (WriteRecord::decode(&stored)?, decode_key(Family::Write, encoded)?);
            if record.kind.is_version() && !record.id().matches(id) && !is_system_key(&key) {
                return Err(ActionError::WriteConflict { key, version });
            }
        }
    }
    check_tombstones(tombstones, snapshot_ts, span)
}

fn check_lock(id: TransactionId, commit_ts: Timestamp, key: &[u8], lock: LockRecord) -> Result<()> {
    let blocks = lock.blocks_read_at(commit_ts) && !planted!("read-check-ignores-intents");
    if !lock.id().matches(id) && blocks {
        return Err(ActionError::KeyLocked { key: key.to_vec(), lock: Box::new(lock) });
    }
    Ok(())
}

/// Checks a span for intents of other transactions and for range tombstones.
fn check_locks(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    id: TransactionId,
    (snapshot_ts, commit_ts): (Timestamp, Timestamp),
    span: &Span,
) -> Result<()> {
    find_intent(snapshot, &bounds(span), false, |encoded, lock| -> Result<Option<()>> {
        let key = decode_key(Family::Lock, encoded)?;
        if !is_system_key(&key) {
            check_lock(id, commit_ts, &key, lock)?;
        }
        Ok(None)
    })?;
    for lock in tombstones.intents_over(span) {
        check_lock(id, commit_ts, &span.start, lock.clone())?;
    }
    check_tombstones(tombstones, snapshot_ts, span)
}

fn check_tombstones(tombstones: &TombstoneSet, snapshot_ts: Timestamp, span: &Span) -> Result<()> {
    if let Some(version) = tombstones.newest_over(span).filter(|newest| *newest > snapshot_ts) {
        return Err(ActionError::WriteConflict { key: span.start.clone(), version });
    }
    Ok(())
}

/// Checks a span for newer versions. Returns the key at which it stopped, if it reached the limit.
fn check_versions(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    id: TransactionId,
    snapshot_ts: Timestamp,
    span: &Span,
    (limit, work): (usize, &mut PageWork),
    checked: &mut CheckedReads,
) -> Result<Option<Vec<u8>>> {
    let (mut keys, mut current) = (0, Vec::new());
    let mut gaps = GapSkipper::new(snapshot, tombstones.dead_runs());
    let skip = Skip::UnchangedAfter(snapshot_ts);
    for part in PartsToRead::new(snapshot, tombstones.dead_runs(), span, skip)? {
        let mut writes = snapshot.version_iterator(&part.lower, &part.upper)?;
        let mut valid = writes.seek_to_first()?;
        while valid {
            let (encoded, version) = split_version(Family::Write, writes.key())?;
            let key = || decode_key(Family::Write, encoded);
            if current != encoded {
                if keys == limit || (keys > 0 && work.is_spent()) {
                    return Ok(Some(key()?));
                }
                keys += 1;
                encoded.clone_into(&mut current);
            }
            work.add_record(writes.key().len() + writes.value().len());
            let record = WriteRecord::decode(writes.value())?;
            let is_hidden =
                tombstones.any_after(version) && tombstones.hides(&key()?, version, snapshot_ts);
            valid = if is_hidden {
                writes.next_prefix()?
            } else if !record.kind.is_version() {
                gaps.advance(&mut *writes)?
            } else if version > snapshot_ts {
                if !record.id().matches(id) && !is_system_key(&key()?) {
                    return Err(ActionError::WriteConflict { key: key()?, version });
                }
                writes.next()?
            } else {
                if record.expiry.is_some() {
                    checked.add_expiry(record.expiry, snapshot_ts, &key()?);
                }
                // Nothing below the version that the transaction has read matters.
                writes.next_prefix()?
            };
        }
    }
    Ok(None)
}
