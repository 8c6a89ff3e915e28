//! Point reads at a timestamp.

use crate::dead_runs::GapSkipper;
use crate::key::{decode_version, encode_key, encode_version, versioned_key};
use crate::record::{LockKind, LockRecord, WriteKind, WriteRecord, decode_value};
use crate::write::{SHORT_VALUE_BYTES_MAX, expiry_and_origin};
use crate::{MvccError, Result, TombstoneSet};
use bytes::Bytes;
use rangedb_engine::{Engine, Family, Snapshot, VERSION_BYTES, VersionEntry};
use rangedb_types::{Timestamp, TransactionId, planted};

/// A value and its version (the commit timestamp of its write).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    pub bytes: Bytes,
    pub version: Timestamp,
    /// Reads at or above this timestamp do not see the value. A read at a version has checked it. After a read of
    /// the latest version, compare it with a timestamp that was fetched after the read began.
    pub expiry: Option<Timestamp>,
}

/// What determines the versions and intents that a read sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadContext<'a> {
    /// [`Timestamp::MAX`] reads the latest versions.
    pub read_ts: Timestamp,
    /// Transactions that cannot commit at or below `read_ts`: the read skips their intents (TiKV: `bypass_locks`).
    pub bypass: &'a [TransactionId],
    /// Transactions that are committed at or below `read_ts`, with their commit timestamps: the read takes their intents
    /// on single keys for versions (TiKV: `access_locks`).
    pub committed: &'a [(TransactionId, Timestamp)],
    /// The start timestamp of the pessimistic transaction that reads: it sees its own intents. Zero if there is none.
    pub reader: Timestamp,
}

impl ReadContext<'_> {
    /// Reads the latest versions.
    pub const LATEST: Self = Self::at(Timestamp::MAX);

    /// Reads the newest versions at or below a timestamp.
    pub const fn at(read_ts: Timestamp) -> Self {
        Self { read_ts, bypass: &[], committed: &[], reader: Timestamp::ZERO }
    }

    /// True if the read needs the outcome of the intent's transaction first.
    pub fn is_blocked_by(&self, lock: &LockRecord) -> bool {
        lock.blocks_read_at(self.read_ts)
            && self.version_of(lock).is_none()
            && !self.bypass.iter().any(|id| id.matches(lock.id()))
    }

    /// The version as which the read sees an intent, if it does. Zero for its own, which has none before the commit.
    pub(crate) fn version_of(&self, lock: &LockRecord) -> Option<Timestamp> {
        if !self.reader.is_zero() && lock.start_ts == self.reader {
            return Some(Timestamp::ZERO);
        }
        let (_, version) = self.committed.iter().find(|(id, _)| id.matches(lock.id()))?;
        // A commit includes no intent that is still pessimistic: a late call has placed it.
        (!lock.pessimistic && lock.span.is_none()).then_some(*version)
    }
}

/// The value of `key`. The caller has checked that the range contains the key. Fails with `KeyLocked` if the key has an
/// intent that may become a version below the read timestamp.
pub fn get(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    context: ReadContext<'_>,
) -> Result<Option<Value>> {
    match check_intents(snapshot, tombstones, key, &context)? {
        Some(value) => Ok(value),
        None => get_committed(snapshot, tombstones, key, context.read_ts),
    }
}

/// [`get`] that keeps the key in the version cache of the engine.
pub fn get_and_cache(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    context: ReadContext<'_>,
) -> Result<Option<Value>> {
    if let Some(value) = check_intents(snapshot, tombstones, key, &context)? {
        return Ok(value);
    }
    let mut seek = versioned_key(key, context.read_ts);
    let found = snapshot.first_versions_and_cache(&[&seek])?.pop().flatten();
    visible_value(snapshot, tombstones, key, context.read_ts, &mut seek, found)
}

/// [`check_lock`] of the key's intent, if it has one, and [`check_span_intents`].
fn check_intents(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    context: &ReadContext<'_>,
) -> Result<Option<Option<Value>>> {
    if let Some(lock) = snapshot.get(Family::Lock, &encode_key(key))?
        && let Some(value) = check_lock(snapshot, key, &lock, context)?
    {
        return Ok(Some(value));
    }
    check_span_intents(tombstones, key, context).map(|()| None)
}

/// [`get`] of the latest version from the version cache of the engine; `None` if that does not decide it. It does not
/// block. `tombstones` must not change during the call.
pub fn get_cached(
    engine: &dyn Engine,
    tombstones: &TombstoneSet,
    key: &[u8],
) -> Option<Option<Value>> {
    read_cached(engine, tombstones, key, None)
}

/// As [`get_cached`], but also for a long value, whose bytes are left out.
pub fn get_cached_version(
    engine: &dyn Engine,
    tombstones: &TombstoneSet,
    key: &[u8],
) -> Option<Option<Value>> {
    read_cached(engine, tombstones, key, Some(Bytes::new()))
}

/// `if_long` stands for a value that is not in its record.
fn read_cached(
    engine: &dyn Engine,
    tombstones: &TombstoneSet,
    key: &[u8],
    if_long: Option<Bytes>,
) -> Option<Option<Value>> {
    let newest = engine.cached_version(&encode_key(key))?;
    if tombstones.intent_over(key).is_some() {
        return None;
    }
    let Some(entry) = newest else { return Some(None) };
    let (version, record) =
        (decode_version(entry.version), WriteRecord::decode(&entry.value).ok()?);
    if record.kind.is_removal() || tombstones.hides(key, version, Timestamp::MAX) {
        return Some(None);
    }
    record.check_readable().ok()?;
    let bytes = record.short_value.map(|short| entry.value.slice_ref(short)).or(if_long)?;
    (record.kind == WriteKind::Put).then_some(Some(Value { bytes, version, expiry: record.expiry }))
}

/// Fails if an intent that deletes a whole span blocks the read of a key.
fn check_span_intents(
    tombstones: &TombstoneSet,
    key: &[u8],
    context: &ReadContext<'_>,
) -> Result<()> {
    match tombstones.intent_over(key).filter(|intent| context.is_blocked_by(intent)) {
        Some(lock) => Err(MvccError::KeyLocked { key: key.to_vec(), lock: Box::new(lock.clone()) }),
        None => Ok(()),
    }
}

/// [`get`] that ignores intents: for callers that have checked them.
pub(crate) fn get_committed(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    read_ts: Timestamp,
) -> Result<Option<Value>> {
    let mut seek = versioned_key(key, read_ts);
    let found = snapshot.first_version(Family::Write, &seek)?;
    visible_value(snapshot, tombstones, key, read_ts, &mut seek, found)
}

/// The newest committed value of a key, and whether it has more than `bytes_max`. Its bytes are then left out.
pub(crate) fn get_newest_within(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    bytes_max: usize,
) -> Result<(Option<Value>, bool)> {
    let mut seek = versioned_key(key, Timestamp::MAX);
    let found = snapshot.first_version(Family::Write, &seek)?;
    let Some(entry) = visible_version(snapshot, tombstones, key, Timestamp::MAX, &mut seek, found)?
    else {
        return Ok((None, false));
    };
    let record = WriteRecord::decode(&entry.value)?;
    if record.kind.is_removal() {
        return Ok((None, false));
    }
    record.check_readable()?;
    let bytes = match record.short_value {
        Some(short) => Some(entry.value.slice_ref(short)),
        // A long value cannot fit, so it is not read.
        None if bytes_max <= SHORT_VALUE_BYTES_MAX => None,
        None => Some(long_value(snapshot, &seek[..seek.len() - VERSION_BYTES], record.start_ts)?),
    };
    let bytes = bytes.filter(|bytes| bytes.len() <= bytes_max);
    let (is_omitted, version) = (bytes.is_none(), decode_version(entry.version));
    Ok((
        Some(Value { bytes: bytes.unwrap_or_default(), version, expiry: record.expiry }),
        is_omitted,
    ))
}

/// The committed value of a key at `read_ts`, and a version since which it has been the same. `None` if the snapshot has a
/// newer record of the key.
pub fn get_unchanged(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    read_ts: Timestamp,
) -> Result<Option<(Timestamp, Option<Bytes>)>> {
    let mut seek = versioned_key(key, Timestamp::MAX);
    // An older snapshot may still have the versions of a key that was collected.
    let Some(newest) = snapshot.first_version(Family::Write, &seek)? else {
        return Ok(Some((read_ts, None)));
    };
    let version = decode_version(newest.version);
    if version > read_ts {
        return Ok(None);
    }
    if WriteRecord::decode(&newest.value)?.kind.is_removal() {
        return Ok(Some((version, None)));
    }
    let value = visible_value(snapshot, tombstones, key, read_ts, &mut seek, Some(newest))?;
    Ok(Some(value.map_or((read_ts, None), |value| (value.version, Some(value.bytes)))))
}

/// [`get_and_cache`] of many keys, in the order of the keys. It is fastest if they are sorted.
pub fn multi_get(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    keys: &[&[u8]],
    context: ReadContext<'_>,
) -> Result<Vec<Option<Value>>> {
    let read_ts = context.read_ts;
    let mut seeks: Vec<Vec<u8>> = keys.iter().map(|key| encode_key(key)).collect();
    let locks = snapshot.multi_get(Family::Lock, &borrowed(&seeks))?;
    let mut of_intents = Vec::new();
    for (at, (key, lock)) in keys.iter().zip(&locks).enumerate() {
        if let Some(lock) = lock
            && let Some(value) = check_lock(snapshot, key, lock, &context)?
        {
            of_intents.push((at, value));
        } else {
            check_span_intents(tombstones, key, &context)?;
        }
    }
    for seek in &mut seeks {
        seek.extend_from_slice(&encode_version(read_ts));
    }
    let found = snapshot.first_versions_and_cache(&borrowed(&seeks))?;
    let mut values = keys
        .iter()
        .zip(&mut seeks)
        .zip(found)
        .map(|((key, seek), found)| visible_value(snapshot, tombstones, key, read_ts, seek, found))
        .collect::<Result<Vec<_>>>()?;
    for (at, value) in of_intents {
        values[at] = value;
    }
    Ok(values)
}

fn borrowed(keys: &[Vec<u8>]) -> Vec<&[u8]> {
    keys.iter().map(Vec::as_slice).collect()
}

/// As [`intent_value`], but fails if the intent blocks the read.
fn check_lock(
    snapshot: &dyn Snapshot,
    key: &[u8],
    lock: &[u8],
    context: &ReadContext<'_>,
) -> Result<Option<Option<Value>>> {
    let lock = LockRecord::decode(lock)?;
    if context.is_blocked_by(&lock) {
        return Err(MvccError::KeyLocked { key: key.to_vec(), lock: Box::new(lock) });
    }
    intent_value(snapshot, key, lock, context, false)
}

/// The value that an intent gives to its key, `Some(None)` if it deletes the key or has expired. `None` if the versions of
/// the key decide, because the read does not see the intent, or the intent only checks the key.
///
/// No version or range tombstone is newer than an intent, which keeps all other writes from its key.
pub(crate) fn intent_value(
    snapshot: &dyn Snapshot,
    key: &[u8],
    lock: LockRecord,
    context: &ReadContext<'_>,
    without_bytes: bool,
) -> Result<Option<Option<Value>>> {
    let Some(version) = context.version_of(&lock) else { return Ok(None) };
    let is_committed = !version.is_zero();
    if is_committed && planted!("read-skips-committed-intent") {
        return Ok(None);
    }
    let expiry = expiry_and_origin(version, lock.ttl_ms, lock.origin).0.filter(|_| is_committed);
    let (short_value, expiry) = match lock.sum.filter(|sum| sum.expiry > version) {
        Some(sum) => (Some(sum.value), Some(sum.expiry)),
        None => (lock.short_value, expiry),
    };
    let bytes = match (lock.kind, short_value) {
        (LockKind::Check, _) => return Ok(None),
        (LockKind::Delete, _) => return Ok(Some(None)),
        _ if expiry.is_some_and(|expiry| expiry <= context.read_ts) => return Ok(Some(None)),
        _ if without_bytes => Bytes::new(),
        (LockKind::Put, Some(short)) => short.into(),
        (LockKind::Put, None) => long_value(snapshot, &encode_key(key), lock.start_ts)?,
    };
    Ok(Some(Some(Value { bytes, version, expiry })))
}

/// The value that a read returns, starting from the newest write record at or below `read_ts`. `seek` is the key
/// where the record was sought; it is moved on past records that are no versions.
fn visible_value(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    read_ts: Timestamp,
    seek: &mut [u8],
    found: Option<VersionEntry>,
) -> Result<Option<Value>> {
    let Some(entry) = visible_version(snapshot, tombstones, key, read_ts, seek, found)? else {
        return Ok(None);
    };
    let record = WriteRecord::decode(&entry.value)?;
    if record.kind.is_removal() || record.is_expired_at(read_ts) {
        return Ok(None);
    }
    record.check_readable()?;
    let bytes = match record.short_value {
        Some(short) => entry.value.slice_ref(short),
        None => long_value(snapshot, &seek[..seek.len() - VERSION_BYTES], record.start_ts)?,
    };
    Ok(Some(Value { bytes, version: decode_version(entry.version), expiry: record.expiry }))
}

/// The version that [`visible_value`] reads; `None` if there is none, or a range tombstone hides it.
fn visible_version(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    read_ts: Timestamp,
    seek: &mut [u8],
    mut found: Option<VersionEntry>,
) -> Result<Option<VersionEntry>> {
    let encoded_len = seek.len() - VERSION_BYTES;
    let mut gaps = GapSkipper::new(snapshot, tombstones.dead_runs());
    while let Some(entry) = found {
        let version = decode_version(entry.version);
        let is_version = WriteRecord::decode(&entry.value)?.kind.is_version();
        let is_hidden = tombstones.hides(key, version, read_ts);
        if is_version || is_hidden || version.is_zero() {
            return Ok((is_version && !is_hidden).then_some(entry));
        }
        seek[encoded_len..].copy_from_slice(&entry.version);
        match gaps.gap_end(seek)? {
            Some(end) => seek.copy_from_slice(&end),
            None => seek[encoded_len..].copy_from_slice(&encode_version(version.prev())),
        }
        found = snapshot.first_version(Family::Write, seek)?;
    }
    Ok(None)
}

/// When the value expires that a read of `key` at `read_ts` returns; `None` if it does not, or if there is none.
pub(crate) fn expiry_at(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    read_ts: Timestamp,
) -> Result<Option<Timestamp>> {
    let mut seek = versioned_key(key, read_ts);
    let found = snapshot.first_version(Family::Write, &seek)?;
    let visible = visible_version(snapshot, tombstones, key, read_ts, &mut seek, found)?;
    Ok(visible.and_then(|entry| WriteRecord::expiry_of(&entry.value)))
}

/// Reads a value from the data family that a write record or an intent refers to.
pub(crate) fn long_value(
    snapshot: &dyn Snapshot,
    encoded: &[u8],
    start_ts: Timestamp,
) -> Result<Bytes> {
    let data_key = [encoded, &encode_version(start_ts)].concat();
    let record = snapshot.get(Family::Data, &data_key)?.ok_or(MvccError::Damaged {
        family: Family::Data,
        detail: "the value of a write record is missing",
    })?;
    decode_value(record)
}
