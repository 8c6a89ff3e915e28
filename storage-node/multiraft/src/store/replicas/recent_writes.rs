//! Finds the keys that a range has written above a version, without reading its data, also across changes of its bounds.
//!
//! A replica keeps a few [`Mark`]s of its log. A split or merge brings keys whose writes are in another log, and a merge
//! removes that log. So the apply thread copies the newest keys of the logs into a [`LogTail`], and the marks start anew.
//! For example, a split is applied at index 90, when the largest version is 70, and its tail begins above version 40:
//!
//! | a reader of the versions above | searches in the left range | searches in the new range |
//! |---|---|---|
//! | 70 or more | the log after 90, or after a later mark | its whole log, or that after a later mark |
//! | 40 to 69 | the tail, and the log after 90 | the tail, and its whole log |
//! | less than 40 | nothing: it must scan | nothing: it must scan |
//!
//! Invariants:
//!
//! 1. This replica has applied every entry between its first and its last mark from its own log, under the same span.
//! 2. A search names every version that the reader asks for. It may name others, also of keys outside the range, so the
//!    reader compares them with its snapshot.
//!
//! Nothing here is stored or replicated. After a restart or a snapshot, only later versions are found.

use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_engine::Family;
use rangedb_mvcc::key::split_version;
use rangedb_raft_log::RaftLog;
use rangedb_replica::apply::Applier;
use rangedb_replica::command::BOUNDARY;
use rangedb_replica::{INITIAL_POSITION, WrittenKeys};
use rangedb_types::{RangeId, ReplicaId, Timestamp};
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

/// The maximum size of the log entries that one search reads.
const SEARCH_BYTES_MAX: u64 = 32 << 20;
/// The size of the log entries that are read at a time.
const PAGE_BYTES: u64 = 4 << 20;
/// Searching this much of the log costs about as much as scanning one record.
const RECORD_BYTES: u64 = 256;
/// The last entry of at least this size has a mark of its own.
const LARGE_ENTRY_BYTES: u64 = 32 << 10;
/// The maximum size of the entries that are read from one log for a tail. The apply thread waits for that.
const TAIL_LOG_BYTES_MAX: u64 = 8 << 20;
/// Their maximum number. An entry that is not cached is read with the whole batch around it, which other ranges share.
const TAIL_ENTRIES_MAX: u64 = 256;
/// The maximum memory of the keys of one tail.
const TAIL_BYTES_MAX: usize = 2 << 20;
/// The maximum number of a node's tails, and the memory of their keys. The oldest are dropped first.
const TAILS_MAX: usize = 256;
const TAILS_BYTES_MAX: usize = 8 << 20;

/// The log of one replica, which is only read.
#[derive(Clone)]
struct ReplicaLog {
    replica_id: ReplicaId,
    /// `None` in tests.
    log: Option<Arc<dyn RaftLog>>,
}

/// What a read of the log does at an entry that may have changed the bounds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AtBoundary {
    Fail,
    /// For entries between two marks.
    Skip,
}

impl ReplicaLog {
    fn written_keys(
        &self,
        (after, last): (u64, u64),
        above: Timestamp,
        at_boundary: AtBoundary,
    ) -> Option<WrittenKeys> {
        let (mut written, mut bytes, mut next) = (WrittenKeys::default(), 0, after + 1);
        while next <= last {
            let entries = self.log.as_ref()?.entries(self.replica_id, next, last + 1, PAGE_BYTES);
            let mut entries =
                entries.ok().filter(|it| it.first().is_some_and(|it| it.index == next))?;
            bytes += entries.iter().map(|entry| entry.data.len() as u64).sum::<u64>();
            next = entries.last()?.index + 1;
            entries.retain(|entry| at_boundary == AtBoundary::Fail || &*entry.context != BOUNDARY);
            if bytes > SEARCH_BYTES_MAX || !written.add(&entries, above) {
                return None;
            }
        }
        Some(written)
    }
}

/// A place in the log, up to which no key of the range has a version above `version`.
#[derive(Clone, Copy, Default)]
struct Mark {
    index: u64,
    version: Timestamp,
    /// The size of the entries since the first mark.
    bytes: u64,
}

#[derive(Clone, Default)]
struct Marks {
    first: Mark,
    last: Mark,
    /// Slot `k` has the newest entry whose distance from `first` is an odd multiple of `2^k`. So a reader that is `n`
    /// entries behind finds a mark among the last `4n`.
    slots: Vec<Mark>,
    /// A slot may lie before the entries that a reader needs. These two keep a later reader from entries that are gone or
    /// costly: the mark that was the last when the log was truncated, and that of the last large entry.
    at_truncation: Mark,
    of_large_entry: Mark,
    /// The keys that were written before `first`.
    tail: Weak<LogTail>,
}

impl Marks {
    fn starting_at(index: u64, version: Timestamp, tail: Weak<LogTail>) -> Self {
        let first = Mark { index, version, bytes: 0 };
        let (at_truncation, of_large_entry) = (first, first);
        Self { first, last: first, slots: Vec::new(), at_truncation, of_large_entry, tail }
    }

    fn add(&mut self, index: u64, version: Timestamp, bytes: u64) {
        if index != self.last.index + 1 {
            *self = Self::starting_at(index, version, Weak::new());
            return;
        }
        self.last = Mark { index, version, bytes: self.last.bytes + bytes };
        if bytes >= LARGE_ENTRY_BYTES {
            self.of_large_entry = self.last;
        }
        match self.slots.get_mut((index - self.first.index).trailing_zeros() as usize) {
            Some(slot) => *slot = self.last,
            None => self.slots.push(self.last),
        }
    }

    /// The marks after which the log has at most this size, in no order.
    fn within(&self, bytes_max: u64) -> impl Iterator<Item = Mark> {
        let others = [self.first, self.at_truncation, self.of_large_entry];
        let all = self.slots.iter().copied().chain(others);
        all.filter(move |mark| self.last.bytes - mark.bytes <= bytes_max)
    }
}

/// The keys of the write family that were written before a change of bounds: all with a version above `above`.
pub(crate) struct LogTail {
    above: Timestamp,
    keys: Vec<(Timestamp, Bytes)>,
}

impl LogTail {
    fn join(mut self, other: Self) -> Self {
        self.above = self.above.max(other.above);
        self.keys.extend(other.keys);
        self
    }

    /// Sorts the keys by version, and keeps the newest that fit into `bytes_max`. Returns their memory.
    fn trim(&mut self, bytes_max: usize) -> usize {
        self.keys.sort();
        self.keys.dedup();
        let (mut kept, mut bytes) = (Vec::new(), 0);
        for (version, key) in self.keys.iter().rev() {
            let with_key = bytes + key.len() + size_of::<(Timestamp, Bytes)>();
            if *version <= self.above || with_key > bytes_max {
                self.above = self.above.max(*version);
                break;
            }
            // The copy does not keep the log entry in memory.
            kept.push((*version, Bytes::copy_from_slice(key)));
            bytes = with_key;
        }
        kept.reverse();
        kept.shrink_to_fit();
        self.keys = kept;
        bytes
    }

    /// Only for a tail that was trimmed.
    fn keys_above(&self, version: Timestamp) -> &[(Timestamp, Bytes)] {
        &self.keys[self.keys.partition_point(|(own, _)| *own <= version)..]
    }
}

/// The marks of one replica, and its log.
pub(crate) struct RecentWrites {
    log: ReplicaLog,
    marks: Mutex<Marks>,
}

impl RecentWrites {
    pub(super) fn new(replica_id: ReplicaId, log: Option<Arc<dyn RaftLog>>) -> Self {
        Self { log: ReplicaLog { replica_id, log }, marks: Mutex::default() }
    }

    /// Call for each applied entry, before its batch is written.
    pub(crate) fn add_entry(&self, applier: &Applier, bytes: usize) {
        self.marks.lock().add(applier.applied.index, applier.largest_commit, bytes as u64);
    }

    /// Call when applied entries are truncated.
    pub(crate) fn add_truncation(&self) {
        let marks = &mut *self.marks.lock();
        marks.at_truncation = marks.last;
    }

    fn restart(&self, applier: &Applier, tail: Weak<LogTail>) {
        *self.marks.lock() =
            Marks::starting_at(applier.applied.index, applier.largest_commit, tail);
    }

    pub(super) fn written_keys(
        &self,
        after: u64,
        last: u64,
        above: Timestamp,
    ) -> Option<WrittenKeys> {
        self.log.written_keys((after, last), above, AtBoundary::Fail)
    }

    pub(super) fn search(&self, above: Timestamp, applied: u64) -> Option<LogSearch> {
        let marks = self.marks.lock();
        // Otherwise the reader's snapshot is from before a change of bounds, or shows an installed snapshot.
        if !(marks.first.index..=marks.last.index).contains(&applied) {
            return None;
        }
        let before = marks.within(SEARCH_BYTES_MAX).filter(|mark| mark.index <= applied);
        let from = before.filter(|mark| mark.version <= above).max_by_key(|mark| mark.index);
        let (from, tail) = match from {
            Some(from) => (from, None),
            None if marks.last.bytes > SEARCH_BYTES_MAX => return None,
            None => (marks.first, Some(marks.tail.upgrade().filter(|it| it.above <= above)?)),
        };
        let log_bytes = marks.last.bytes - from.bytes;
        Some(LogSearch { log: self.log.clone(), above, from, applied, log_bytes, tail })
    }

    /// The newest keys that were written up to `applied`, which must be the last mark. Blocks on the log.
    fn read_tail(&self, applied: u64) -> Option<LogTail> {
        let marks = Some(self.marks.lock().clone()).filter(|it| it.last.index == applied)?;
        let mut starts: Vec<Mark> = marks.within(TAIL_LOG_BYTES_MAX).collect();
        starts.retain(|mark| applied - mark.index <= TAIL_ENTRIES_MAX);
        starts.sort_by_key(|mark| mark.index);
        // The log may be truncated after the older marks.
        let (from, written) = starts.into_iter().find_map(|from| {
            let entries = (from.index, applied);
            Some((from, self.log.written_keys(entries, Timestamp::MAX, AtBoundary::Skip)?))
        })?;
        let mut tail = LogTail { above: from.version, keys: Vec::new() };
        if let Some(earlier) = marks.tail.upgrade().filter(|_| from.index == marks.first.index) {
            tail = LogTail { above: earlier.above.min(from.version), keys: earlier.keys.clone() };
        }
        for key in written.keys {
            let (_, version) = split_version(Family::Write, &key).ok()?;
            tail.keys.push((version, key));
        }
        Some(tail)
    }
}

/// A planned search for the keys that were written above a version, up to an applied index.
pub struct LogSearch {
    log: ReplicaLog,
    above: Timestamp,
    from: Mark,
    applied: u64,
    log_bytes: u64,
    tail: Option<Arc<LogTail>>,
}

impl LogSearch {
    /// The number of records whose scan costs about as much as this search.
    pub fn cost_records(&self) -> usize {
        (self.log_bytes / RECORD_BYTES) as usize + self.tail_keys().len()
    }

    /// The keys, and an index of the log up to which no version exceeds `until`, if one is known. `first_above` refers to
    /// the entries after that index. `None` if they are truncated or unreadable. Blocks on the log.
    pub fn run(&self, until: Timestamp) -> Option<(WrittenKeys, Option<u64>)> {
        let entries = (self.from.index, self.applied);
        let mut written = self.log.written_keys(entries, until, AtBoundary::Skip)?;
        written.keys.extend(self.tail_keys().iter().map(|(_, key)| key.clone()));
        Some((written, (self.from.version <= until).then_some(self.from.index)))
    }

    fn tail_keys(&self) -> &[(Timestamp, Bytes)] {
        self.tail.as_ref().map(|tail| tail.keys_above(self.above)).unwrap_or_default()
    }
}

/// Owns the tails of a node's latest splits and merges.
#[derive(Default)]
pub struct LogTails {
    kept: Mutex<VecDeque<KeptTail>>,
}

struct KeptTail {
    tail: Arc<LogTail>,
    bytes: usize,
    /// The ranges that the split has created.
    created: Vec<RangeId>,
}

impl LogTails {
    /// Call when a replica was loaded, created, or replaced by a snapshot.
    pub(crate) fn register(&self, writes: &RecentWrites, applier: &Applier) {
        let mut tail = Weak::new();
        if applier.applied.index == INITIAL_POSITION.index {
            let (kept, range_id) = (self.kept.lock(), applier.descriptor.range_id);
            let split = kept.iter().rfind(|it| it.created.contains(&range_id));
            tail = split.map(|it| Arc::downgrade(&it.tail)).unwrap_or_default();
        }
        writes.restart(applier, tail);
    }

    /// Call when `left` has applied a split, before that is written.
    pub(crate) fn add_split(&self, writes: &RecentWrites, left: &Applier, created: Vec<RangeId>) {
        let tail = writes.read_tail(left.applied.index);
        writes.restart(left, tail.map(|tail| self.keep(tail, created)).unwrap_or_default());
    }

    /// Call when `left` has applied a merge, before that is written and the log of `right` is removed.
    pub(crate) fn add_merge(
        &self,
        (writes, left): (&RecentWrites, &Applier),
        (right_writes, right): (Option<&RecentWrites>, &Applier),
    ) {
        let right = right_writes.and_then(|it| it.read_tail(right.applied.index));
        let tail = right.and_then(|it| Some(writes.read_tail(left.applied.index - 1)?.join(it)));
        writes.restart(left, tail.map(|tail| self.keep(tail, Vec::new())).unwrap_or_default());
    }

    fn keep(&self, mut tail: LogTail, created: Vec<RangeId>) -> Weak<LogTail> {
        let bytes = tail.trim(TAIL_BYTES_MAX);
        let tail = Arc::new(tail);
        let mut kept = self.kept.lock();
        kept.push_back(KeptTail { tail: Arc::clone(&tail), bytes, created });
        while kept.len() > TAILS_MAX
            || kept.iter().map(|it| it.bytes).sum::<usize>() > TAILS_BYTES_MAX
        {
            kept.pop_front();
        }
        Arc::downgrade(&tail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tail(above: u64, versions: impl Iterator<Item = u64>, key_bytes: usize) -> LogTail {
        let key = Bytes::from(vec![0; key_bytes]);
        LogTail {
            above: Timestamp(above),
            keys: versions.map(|it| (Timestamp(it), key.clone())).collect(),
        }
    }

    #[test]
    fn a_search_begins_near_the_reader_however_long_the_log_is() {
        let writes = RecentWrites::new(ReplicaId(1), None);
        *writes.marks.lock() = Marks::starting_at(10, Timestamp(10), Weak::new());
        for last in 11..600 {
            writes.marks.lock().add(last, Timestamp(last), 100);
            for above in 10..=last {
                let from = writes.search(Timestamp(above), last).unwrap().from.index;
                assert!(
                    from <= above && last - from <= 4 * (last - above),
                    "{from} {above} {last}"
                );
            }
        }
        assert_eq!(writes.marks.lock().slots.len(), 10);
        assert!(writes.search(Timestamp(9), 599).is_none(), "below the first mark");
        assert!(writes.search(Timestamp(599), 600).is_none(), "a snapshot was installed");
        assert!(writes.search(Timestamp(599), 9).is_none(), "other bounds");
        writes.marks.lock().add(700, Timestamp(700), 100);
        assert!(writes.search(Timestamp(599), 700).is_none(), "entries were skipped");
        writes.marks.lock().add(701, Timestamp(701), SEARCH_BYTES_MAX + 1);
        assert!(writes.search(Timestamp(700), 701).is_none(), "too much of the log");
    }

    #[test]
    fn a_search_after_an_import_reads_none_of_its_entries() {
        for imported in 1..=16 {
            let writes = RecentWrites::new(ReplicaId(1), None);
            for index in 1..=imported {
                writes.marks.lock().add(index, Timestamp(index), SEARCH_BYTES_MAX / 4);
            }
            for last in imported + 1..imported + 20 {
                writes.marks.lock().add(last, Timestamp(last), 100);
                assert_eq!(writes.search(Timestamp(imported), last).unwrap().from.index, imported);
            }
        }
    }

    #[test]
    fn a_tail_begins_above_every_version_that_it_lacks() {
        let state = |mut tail: LogTail, keys_max: usize| {
            tail.trim(keys_max * size_of::<(Timestamp, Bytes)>());
            (tail.above.0, tail.keys.iter().map(|(version, _)| version.0).collect::<Vec<_>>())
        };
        let joined = || tail(2, 3..9, 0).join(tail(4, 5..8, 0));
        assert_eq!(state(joined(), 9), (4, vec![5, 6, 7, 8]));
        assert_eq!(state(joined(), 2), (6, vec![7, 8]));
    }

    #[test]
    fn a_node_drops_its_oldest_tails() {
        for (key_bytes, kept) in [(0, TAILS_MAX), (1 << 20, (TAILS_BYTES_MAX >> 20) - 1)] {
            let tails = LogTails::default();
            let all: Vec<_> =
                (0..=kept).map(|_| tails.keep(tail(0, 1..2, key_bytes), Vec::new())).collect();
            assert!(all[0].upgrade().is_none() && all[1].upgrade().is_some());
        }
    }
}
