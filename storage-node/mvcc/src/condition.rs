//! Checks that precede a write: the condition of a conditional write, and the search for the first attempt of a
//! retried one.

use crate::key::{split_version, versioned_key};
use crate::record::{WriteKind, WriteRecord, decode_value};
use crate::{MvccError, ReadContext, Result, TombstoneSet, Value, expiry, get};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{RequestId, Span, Timestamp, reaches};
use std::cmp::Reverse;

/// The condition under which a write is applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    #[default]
    None,
    /// The key has a value with this version.
    VersionIs(Timestamp),
    /// The key has no value.
    Absent,
}

impl Condition {
    /// True if it holds for a key with this value.
    pub fn holds(self, current: Option<&Value>) -> bool {
        match self {
            Self::None => true,
            Self::VersionIs(version) => current.is_some_and(|value| value.version == version),
            Self::Absent => current.is_none(),
        }
    }
}

/// Why a conditional write is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConditionError {
    #[error("the condition does not hold")]
    Failed { current: Option<Value> },
    /// The value has a time to live, and no timestamp was given to compare it with.
    #[error("the key may have expired")]
    TimeNeeded,
    #[error(transparent)]
    Mvcc(#[from] MvccError),
}

/// Checks a condition against the latest version of a key. The caller holds the key's latch, so that the result
/// stays valid until its write is applied, or until the returned timestamp: then the value expires on which it depends.
/// [`Condition::None`] reads nothing. `now` is a timestamp that was fetched after the caller's request arrived, or zero.
///
/// A condition that does not hold gives `Failed` with the current value. The read may fail with `TimeNeeded` or
/// `KeyLocked`.
pub fn check_condition(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    condition: Condition,
    now: Timestamp,
) -> Result<Option<Timestamp>, ConditionError> {
    if condition == Condition::None {
        return Ok(None);
    }
    let current = current_value(snapshot, tombstones, key, now)?;
    if !condition.holds(current.as_ref()) {
        return Err(ConditionError::Failed { current });
    }
    Ok(current.and_then(|current| current.expiry))
}

/// The value of a key at `now`, under its latch. Fails with `TimeNeeded` if `now` is zero and the value has a time to
/// live.
pub fn current_value(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    now: Timestamp,
) -> Result<Option<Value>, ConditionError> {
    let current = get(snapshot, tombstones, key, ReadContext::LATEST)?;
    match current.as_ref().and_then(|current| current.expiry) {
        Some(_) if now.is_zero() => Err(ConditionError::TimeNeeded),
        Some(expiry) if expiry <= now => Ok(None),
        _ => Ok(current),
    }
}

/// The commit timestamp of the version of `key` that `request_id` wrote, if there is one above the timestamp
/// `above`.
pub fn find_request(
    snapshot: &dyn Snapshot,
    key: &[u8],
    request_id: RequestId,
    above: Timestamp,
) -> Result<Option<Timestamp>> {
    let mut found = None;
    visit_records(snapshot, key, above, |version, record| {
        found = record.is_of_request(request_id).then_some(version);
        found.is_none()
    })?;
    Ok(found)
}

/// What all attempts of a request write. A part that is `None` is not compared.
#[derive(Clone, Copy, Debug)]
pub enum ExpectedWrite<'a> {
    Put { value: Option<&'a [u8]>, ttl_ms: Option<u64> },
    Delete,
}

/// True if the record of `key` at `version` was certainly written by another request than the expected one.
pub fn is_other_write(
    snapshot: &dyn Snapshot,
    key: &[u8],
    version: Timestamp,
    expected: ExpectedWrite<'_>,
) -> Result<bool> {
    let Some(record) = snapshot.get(Family::Write, &versioned_key(key, version))? else {
        return Ok(false);
    };
    let record = WriteRecord::decode(&record)?;
    let (value, ttl_ms) = match (record.kind, expected) {
        (WriteKind::Put, ExpectedWrite::Put { value, ttl_ms }) => (value, ttl_ms),
        (WriteKind::Put, ExpectedWrite::Delete)
        | (WriteKind::Delete, ExpectedWrite::Put { .. }) => return Ok(true),
        _ => return Ok(false),
    };
    if ttl_ms.is_some_and(|ttl_ms| record.expiry != expiry(version, ttl_ms)) {
        return Ok(true);
    }
    let Some(value) = value else { return Ok(false) };
    if let Some(short) = record.short_value {
        return Ok(short != value);
    }
    let long = snapshot.get(Family::Data, &versioned_key(key, record.start_ts))?;
    Ok(long.map(decode_value).transpose()?.is_some_and(|long| long[..] != *value))
}

/// Visits the records of `key` above the timestamp `above`, the newest first, as long as `visit` returns true.
pub(crate) fn visit_records(
    snapshot: &dyn Snapshot,
    key: &[u8],
    above: Timestamp,
    mut visit: impl FnMut(Timestamp, &WriteRecord<'_>) -> bool,
) -> Result<()> {
    // Versions are in descending order, so `above` itself is the exclusive upper bound.
    let (lower, upper) = (versioned_key(key, Timestamp::MAX), versioned_key(key, above));
    let mut iter = snapshot.iterator(Family::Write, &lower, &upper)?;
    let mut valid = iter.seek_to_first()?;
    while valid {
        let (_, version) = split_version(Family::Write, iter.key())?;
        valid = visit(version, &WriteRecord::decode(iter.value())?) && iter.next()?;
    }
    Ok(())
}

/// How much of a span a range deletion has deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteRangeProgress {
    /// Its newest commit timestamp.
    pub version: Timestamp,
    /// The first key that was not deleted; `None` if the whole span was.
    pub resume: Option<Vec<u8>>,
}

/// How much of `span` the range deletion `request_id` has deleted, by its tombstones above the timestamp `above`
/// that begin in the span. `span` is the span of the request, cut to the range. A deletion that covers several
/// ranges proceeds in key order, so after a merge it may have deleted only the beginning of the span.
pub fn find_delete_range(
    tombstones: &TombstoneSet,
    span: &Span,
    request_id: RequestId,
    above: Timestamp,
) -> Option<DeleteRangeProgress> {
    let parts = tombstones.of_request(request_id, above);
    let mut parts: Vec<_> = parts.filter(|part| span.contains(&part.span.start)).collect();
    parts.sort_by_key(|part| (&part.span.start, Reverse(part.timestamp)));
    let (mut version, mut resume) = (None, Some(&span.start));
    for part in parts {
        if resume.is_none_or(|reached| part.span.start > *reached) {
            break;
        }
        version = version.max(Some(part.timestamp));
        resume = (!reaches(&part.span.end, &span.end)).then_some(&part.span.end);
    }
    version.map(|version| DeleteRangeProgress { version, resume: resume.cloned() })
}
