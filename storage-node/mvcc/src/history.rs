//! The history of spans: every committed change between two versions, except those of system keys.
//!
//! The caller must ensure that no further version can appear below the end of the history.
//!
//! A search makes a [`ChangeList`], from a scan of the spans or from keys that are known to be written, and pages are read
//! from that list. Every search gives the same pages, because what a list names is read from the snapshot.

mod change_list;

pub use change_list::{ChangeList, ChangeSearch};

use crate::dead_runs::{GapSkipper, PartsToRead, Skip};
use crate::key::{decode_key, encode_version, split_version, versioned_key};
use crate::read::{get_committed, long_value};
use crate::record::{WriteKind, WriteRecord};
use crate::scan::check_unblocked;
use crate::{ReadContext, Result, TombstoneSet, Value};
use bytes::Bytes;
use rangedb_engine::{Family, Iter, Snapshot, VERSION_BYTES};
use rangedb_types::{Span, Timestamp};
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::time::Duration;

/// The maximum number of changes in a page.
const CANDIDATES_MAX: usize = 32 << 10;
/// The time for a scan, and that for reading the values of a page. On a slow node a page is shorter instead of late,
/// because a request that has timed out is repeated unchanged.
const STEP_TIME_MAX: Duration = Duration::from_millis(400);
/// A scan reads the clock after so many records, and a page after so many that it has not found.
const RECORDS_PER_CHECK: usize = 1 << 10;

/// Where a history begins: behind this version, and at `from_key` within it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// Changes above this version follow.
    pub after: Timestamp,
    /// Changes at this version from this key on follow, too.
    pub from_key: Option<Vec<u8>>,
}

impl Position {
    pub const fn after(version: Timestamp) -> Self {
        Self { after: version, from_key: None }
    }

    fn precedes(&self, version: Timestamp, key: &[u8]) -> bool {
        version > self.after
            || (version == self.after && self.from_key.as_deref().is_some_and(|from| key >= from))
    }
}

/// What happened to a key or a span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    Put {
        value: Bytes,
        expiry: Option<Timestamp>,
    },
    Delete,
    /// The storage node removed the key.
    Expire,
    /// All keys from the change's key to this one were deleted; empty: unbounded.
    DeleteRange {
        end: Bytes,
    },
}

/// One committed change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub key: Bytes,
    pub version: Timestamp,
    pub kind: ChangeKind,
    /// The value before the change, if it was asked for.
    pub previous: Option<Value>,
    /// As [`WriteRecord::origin`].
    pub origin: Timestamp,
}

impl Change {
    fn is_before(&self, version: Timestamp, key: &[u8]) -> bool {
        (self.version, &self.key[..]) < (version, key)
    }

    /// The size of its keys and values.
    pub fn size_bytes(&self) -> usize {
        let value = match &self.kind {
            ChangeKind::Put { value, .. } => value.len(),
            ChangeKind::DeleteRange { end } => end.len(),
            ChangeKind::Delete | ChangeKind::Expire => 0,
        };
        self.key.len() + value + self.previous.as_ref().map_or(0, |value| value.bytes.len())
    }
}

/// A question for the history.
#[derive(Clone, Copy)]
pub struct HistoryQuery<'a> {
    /// Disjoint, in key order, and inside the range.
    pub spans: &'a [Span],
    pub position: &'a Position,
    /// The last version of the history. The range accepts no further writes at or below it.
    pub until: Timestamp,
    pub previous_values: bool,
    /// The maximum size of keys and values. The changes of the first key are returned whatever their size.
    pub bytes_max: usize,
    /// A scan ends behind the key with which it has visited so many records.
    pub records_max: usize,
    /// The time until the caller gives up.
    pub time_left: &'a dyn Fn() -> Duration,
}

/// One page of the history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryPage {
    /// Ordered by version, then by key. The deletion of a span precedes a change of its first key, in the same page.
    pub changes: Vec<Change>,
    /// Where the next page begins; `None` if the history is complete.
    pub resume: Option<Position>,
    /// All of this concerns only keys below this one; `None`: all keys of the query.
    pub searched_end: Option<Vec<u8>>,
}

impl HistoryPage {
    /// Ends the page before all changes of a version and key, because a position cannot lie between them.
    fn ending_before(mut self, Candidate { version, key, .. }: &Candidate) -> Self {
        let earlier = self.changes.partition_point(|it| it.is_before(*version, key));
        self.changes.truncate(earlier);
        Self { resume: Some(Position { after: *version, from_key: Some(key.clone()) }), ..self }
    }
}

/// A change whose value is not read yet. Ordered like the changes of a page.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Candidate {
    version: Timestamp,
    key: Vec<u8>,
    /// Of a deletion of a span.
    end: Option<Vec<u8>>,
}

impl Ord for Candidate {
    fn cmp(&self, other: &Self) -> Ordering {
        let [own, other] = [self, other].map(|it| (it.version, &it.key, it.end.is_none(), &it.end));
        own.cmp(&other)
    }
}

impl PartialOrd for Candidate {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl HistoryQuery<'_> {
    fn includes(&self, version: Timestamp, key: &[u8]) -> bool {
        version <= self.until && self.position.precedes(version, key)
    }

    /// Returns whether a step that begins now is over. A read that has waited in a queue gets shorter steps.
    pub fn begin_step(&self) -> impl Fn() -> bool {
        let left = (self.time_left)();
        let left_at_end = left.saturating_sub(STEP_TIME_MAX.min(left / 3));
        move || (self.time_left)() <= left_at_end
    }

    fn asks_for(&self, key: &[u8]) -> bool {
        let after = self.spans.partition_point(|span| span.start.as_slice() <= key);
        after.checked_sub(1).is_some_and(|at| self.spans[at].contains(key))
    }
}

/// Checks that no intent may still become a version in the history. Fails with `KeyLocked` otherwise.
pub fn check_settled(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    spans: &[Span],
    context: &ReadContext<'_>,
) -> Result<()> {
    spans.iter().try_for_each(|span| check_unblocked(snapshot, tombstones, span, context))
}

/// Finds the changes of one page by a scan of the spans. A reader of many pages keeps the [`ChangeList`] instead.
pub fn history_by_scan(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    query: &HistoryQuery<'_>,
) -> Result<HistoryPage> {
    ChangeList::by_scan(snapshot, tombstones, query, 0)?.page(snapshot, tombstones, query)
}

/// Calls `add` with the versions of the history and their keys. Returns the key before which the scan has ended early.
fn scan_spans(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    query: &HistoryQuery<'_>,
    mut add: impl FnMut(Timestamp, &[u8]),
) -> Result<Option<Vec<u8>>> {
    let (mut records, mut last_key) = (0, None::<Vec<u8>>);
    let is_late = query.begin_step();
    let ends_scan = |records: usize| {
        records >= query.records_max || (records.is_multiple_of(RECORDS_PER_CHECK) && is_late())
    };
    // A position may lie within its version.
    let (runs, skip) = (tombstones.dead_runs(), Skip::UnchangedAfter(query.position.after.prev()));
    let parts = query.spans.iter().map(|span| PartsToRead::new(snapshot, runs, span, skip));
    let mut gaps = GapSkipper::new(snapshot, runs);
    for part in parts.collect::<Result<Vec<_>>>()?.into_iter().flatten() {
        let mut iter = snapshot.iterator(Family::Write, &part.lower, &part.upper)?;
        let mut valid = iter.seek_to_first()?;
        while valid {
            let (encoded, version) = split_version(Family::Write, iter.key())?;
            records += 1;
            match &last_key {
                None if ends_scan(records) => last_key = Some(encoded.to_vec()),
                Some(last) if encoded != last => {
                    return Ok(Some(decode_key(Family::Write, encoded)?));
                }
                _ => {}
            }
            // Most versions are older, and their keys are not decoded.
            if version >= query.position.after && version <= query.until {
                if !WriteRecord::decode(iter.value())?.kind.is_version() {
                    valid = gaps.advance(&mut *iter)?;
                    continue;
                }
                add(version, &decode_key(Family::Write, encoded)?);
            }
            valid = advance(&mut *iter, query)?;
        }
    }
    Ok(None)
}

/// Moves to the next record, and past the versions of the current key that lie outside the history.
fn advance(iter: &mut dyn Iter, query: &HistoryQuery<'_>) -> Result<bool> {
    let (encoded, version) = split_version(Family::Write, iter.key())?;
    if version <= query.position.after {
        return Ok(iter.next_prefix()?);
    }
    if version <= query.until {
        return Ok(iter.next()?);
    }
    let last_included = [encoded, &encode_version(query.until)].concat();
    // Most keys have one newer version, and a step is cheaper than a seek.
    Ok(iter.next()? && (iter.key() >= last_included.as_slice() || iter.seek(&last_included)?))
}

/// Finds the changes of one page among keys of the write family that were written since the beginning of the history.
/// They may contain other keys and versions, also such that were never committed.
pub fn history_of_keys(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    written: &[Bytes],
    query: &HistoryQuery<'_>,
) -> Result<HistoryPage> {
    ChangeList::of_keys(written, query, 0)?.page(snapshot, tombstones, query)
}

/// Adds the deletions of spans, each cut to the spans and the position of the query.
fn add_deletions(tombstones: &TombstoneSet, query: &HistoryQuery<'_>, oldest: &mut OldestChanges) {
    for tombstone in tombstones.since(query.position.after) {
        let version = tombstone.timestamp;
        if version > query.until || oldest.left_out.as_ref().is_some_and(|it| it.version < version)
        {
            return;
        }
        let mut deleted = tombstone.span.clone();
        // The page before may have been read for other spans, so the position may lie inside the deletion.
        if version == query.position.after
            && let Some(from) = query.position.from_key.as_ref().filter(|it| deleted.contains(it))
        {
            deleted.start.clone_from(from);
        }
        for part in query.spans.iter().filter_map(|span| span.intersect(&deleted)) {
            if query.includes(version, &part.start) {
                oldest.add(Candidate { version, key: part.start, end: Some(part.end) });
            }
        }
    }
}

/// The oldest changes of all that were added.
#[derive(Default)]
struct OldestChanges {
    kept: BTreeSet<Candidate>,
    /// The oldest one that did not fit.
    left_out: Option<Candidate>,
}

impl OldestChanges {
    fn add(&mut self, candidate: Candidate) {
        if self.left_out.as_ref().is_some_and(|left_out| candidate >= *left_out) {
            return;
        }
        self.kept.insert(candidate);
        if self.kept.len() > CANDIDATES_MAX {
            self.left_out = self.kept.pop_last();
        }
    }
}

/// Reads the values of the changes, in their order, until the page is full or its time is over.
fn page(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    query: &HistoryQuery<'_>,
    candidates: impl Iterator<Item = Candidate>,
    left_out: Option<&Candidate>,
) -> Result<HistoryPage> {
    let mut page = HistoryPage::default();
    let (mut bytes, mut missing, is_late) = (0, 0_usize, query.begin_step());
    for candidate in candidates {
        let Some(change) = load(snapshot, tombstones, query, &candidate)? else {
            // After an erasure, a whole list may name versions that are gone.
            missing += 1;
            if missing.is_multiple_of(RECORDS_PER_CHECK) && is_late() {
                return Ok(page.ending_before(&candidate));
            }
            continue;
        };
        bytes += change.size_bytes();
        let is_full = bytes > query.bytes_max || page.changes.len() >= CANDIDATES_MAX;
        let may_end =
            page.changes.first().is_some_and(|it| it.is_before(change.version, &change.key));
        if may_end && (is_full || is_late()) {
            return Ok(page.ending_before(&candidate));
        }
        page.changes.push(change);
    }
    Ok(match left_out {
        Some(next) => page.ending_before(next),
        None => page,
    })
}

/// Reads a change; `None` if the record is no version or does not exist.
fn load(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    query: &HistoryQuery<'_>,
    candidate: &Candidate,
) -> Result<Option<Change>> {
    let Candidate { version, key, end } = candidate;
    let (version, key) = (*version, Bytes::copy_from_slice(key));
    if let Some(end) = end {
        let kind = ChangeKind::DeleteRange { end: Bytes::copy_from_slice(end) };
        return Ok(Some(Change { key, version, kind, previous: None, origin: Timestamp::ZERO }));
    }
    let write_key = versioned_key(&key, version);
    let encoded_len = write_key.len() - VERSION_BYTES;
    let Some(stored) = snapshot.get(Family::Write, &write_key)? else { return Ok(None) };
    let record = WriteRecord::decode(&stored)?;
    let kind = match record.kind {
        WriteKind::Put => {
            let value = match record.short_value {
                Some(short) => stored.slice_ref(short),
                None => long_value(snapshot, &write_key[..encoded_len], record.start_ts)?,
            };
            ChangeKind::Put { value, expiry: record.expiry }
        }
        WriteKind::Delete => ChangeKind::Delete,
        WriteKind::Expire => ChangeKind::Expire,
        WriteKind::Rollback | WriteKind::CommitOnly => return Ok(None),
    };
    let previous = if query.previous_values {
        get_committed(snapshot, tombstones, &key, version.prev())?
    } else {
        None
    };
    Ok(Some(Change { key, version, kind, previous, origin: record.origin }))
}
