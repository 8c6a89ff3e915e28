//! Finds the changes of a history in the index by version, which has an entry for every version of its builds.
//!
//! An entry is only a hint here too: its version may be collected, and its key may belong to another range by now.

use crate::build::Build;
use crate::entries::{self, FAMILY};
use crate::indexes::Indexes;
use crate::review::without;
use rangedb_engine::{Family, Iter, Snapshot};
use rangedb_mvcc::history::{ChangeList, ChangeSearch, HistoryQuery};
use rangedb_mvcc::key::{KEY_SPACE_END, decode_key, encode_key};
use rangedb_mvcc::state::BuildRecord;
use rangedb_mvcc::{Result, TombstoneSet, bounds};
use rangedb_types::{Span, Timestamp};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

/// The entries that one search reads. Its list ends before the next one.
const ENTRIES_MAX: usize = 256 << 10;
/// A search reads the clock after so many entries.
const ENTRIES_PER_CHECK: usize = 1 << 10;
/// A search may pass so many entries of other keys for each one of its own, as in a build that a split has left.
const OTHERS_PER_OWN: usize = 3;
/// After so many further ones it tries a scan of as many records, and again whenever their number has grown fourfold.
const FIRST_SCAN_RECORDS: usize = 256;

impl Indexes {
    /// Lists the changes of a history: from the index by version where the snapshot has a build of it, and elsewhere by a
    /// scan. Also returns whether it has used a build. Blocks on the engine.
    pub fn list_changes(
        &self,
        snapshot: &dyn Snapshot,
        tombstones: &TombstoneSet,
        query: &HistoryQuery<'_>,
        bytes_max: usize,
    ) -> Result<(ChangeList, bool)> {
        let mut builds = self.builds_by_version(snapshot, query.spans)?;
        if builds.is_empty() {
            return Ok((ChangeList::by_scan(snapshot, tombstones, query, bytes_max)?, false));
        }
        let outside = |span: &Span| without(span, builds.iter().map(|build| &build.span));
        let scanned: Vec<Span> = query.spans.iter().flat_map(outside).collect();
        let mut search = ChangeSearch::new(query, bytes_max);
        if let Some(end) = search.scan(snapshot, tombstones, &scanned, query.records_max)? {
            builds.retain(|build| build.span.start < end);
            search.cut_spans(end);
        }
        let indexed: Vec<Span> =
            search.spans().iter().flat_map(|span| span.clone().without(&scanned)).collect();
        let mut entries = MergedEntries::open(snapshot, &builds, query)?;
        let (mut own, mut others, mut scan_records) = (0, 0, FIRST_SCAN_RECORDS);
        let is_late = query.begin_step();
        while let Some((version, key, at)) = entries.take_oldest()? {
            let count: usize = own + others;
            let is_due = count > 0 && count.is_multiple_of(ENTRIES_PER_CHECK);
            if count == ENTRIES_MAX || (is_due && is_late()) {
                search.end_before(version, &key);
            }
            if search.ends_before(version, &key) {
                break;
            }
            if search.add(version, &key) {
                own += 1;
                continue;
            }
            others += 1;
            builds[at].count_partial_reads(1);
            // A few keys of a busy build are cheaper to scan.
            if others >= own * OTHERS_PER_OWN + scan_records {
                if search.scan(snapshot, tombstones, &indexed, scan_records)?.is_none() {
                    break;
                }
                scan_records *= 4;
            }
        }
        Ok((search.finish(), !builds.is_empty()))
    }

    /// The builds with keys of the spans whose entries are complete in the snapshot.
    fn builds_by_version(
        &self,
        snapshot: &dyn Snapshot,
        spans: &[Span],
    ) -> Result<Vec<Arc<Build>>> {
        let mut known = BTreeMap::new();
        if let Some(own) = self.table.read().by_version() {
            for span in spans.iter().map(bounds) {
                known.extend(own.overlapping(&span).map(|build| (build.id, Arc::clone(build))));
            }
        }
        let mut ready = Vec::new();
        for (id, build) in known {
            if snapshot.get(Family::Meta, &BuildRecord::key(id))?.is_some() {
                ready.push(build);
            }
        }
        Ok(ready)
    }
}

/// The entries of some builds within a history, in the order of versions and keys.
struct MergedEntries<'a> {
    iters: Vec<Box<dyn Iter + 'a>>,
    /// The version and key at which each iterator is, with its position in `iters`.
    next: BinaryHeap<Reverse<(Timestamp, Vec<u8>, usize)>>,
}

impl<'a> MergedEntries<'a> {
    fn open(
        snapshot: &'a dyn Snapshot,
        builds: &[Arc<Build>],
        query: &HistoryQuery<'_>,
    ) -> Result<Self> {
        let mut merged = Self { iters: Vec::new(), next: BinaryHeap::new() };
        let (after, from_key) = (query.position.after, query.position.from_key.as_deref());
        if after > query.until {
            return Ok(merged);
        }
        let from_key = from_key.map_or_else(|| vec![KEY_SPACE_END], encode_key);
        for (at, build) in builds.iter().enumerate() {
            let lower = entries::of_version(build.id, after, &from_key);
            let upper = entries::of_version(build.id, query.until, &[KEY_SPACE_END + 1]);
            let mut iter = snapshot.iterator(FAMILY, &lower, &upper)?;
            iter.seek_to_first()?;
            merged.iters.push(iter);
            merged.enqueue(at)?;
        }
        Ok(merged)
    }

    /// The next version and key, and the position of its build.
    fn take_oldest(&mut self) -> Result<Option<(Timestamp, Vec<u8>, usize)>> {
        let Some(Reverse((version, key, at))) = self.next.pop() else { return Ok(None) };
        self.iters[at].next()?;
        self.enqueue(at)?;
        Ok(Some((version, key, at)))
    }

    fn enqueue(&mut self, at: usize) -> Result<()> {
        let iter = &self.iters[at];
        if iter.valid() {
            let (version, key) = entries::split_version_entry(iter.key())?;
            self.next.push(Reverse((version, decode_key(FAMILY, key)?, at)));
        }
        Ok(())
    }
}
