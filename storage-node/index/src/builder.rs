//! Makes and removes the builds of a node, in short steps.
//!
//! A node has one builder. It makes one build at a time, of at most a slice, so a restart loses no more work than that.

use crate::build::{Build, Index};
use crate::entries::{self, FAMILY, HEAD_BYTES, PutVersion};
use crate::indexes::{Indexes, compact_entries};
use crate::review::{SpanSizes, WantedBuild, review, without};
use rangedb_engine::{Durability, Engine, Family, WriteBatch};
use rangedb_mvcc::slices::Slicer;
use rangedb_mvcc::state::{BuildId, BuildRecord};
use rangedb_mvcc::{Result, SpanBounds, bounds};
use rangedb_types::Span;
use std::cell::LazyCell;
use std::collections::VecDeque;
use std::sync::Arc;

/// Limits of one step. Other writes of a B+tree wait for it.
const BACKFILL_RECORDS_MAX: usize = 4_096;
const BACKFILL_BYTES_MAX: usize = 4 << 20;
const DELETED_ENTRIES_MAX: usize = 16_384;

/// What a step has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing is left to do until the next review.
    Idle,
    Worked,
    /// A build became ready.
    Built,
}

/// A build whose older versions are getting their entries.
struct Backfill {
    build: Arc<Build>,
    /// The key of the write family at which it continues.
    next: Vec<u8>,
}

/// Entries with their values, and where the versions after them begin.
#[derive(Default)]
struct BackfillPage {
    entries: Vec<(Vec<u8>, [u8; 2])>,
    next: Option<Vec<u8>>,
}

/// Keeps the builds of a node in line with its indexes and replicas. All calls block.
pub struct Builder {
    engine: Arc<dyn Engine>,
    indexes: Arc<Indexes>,
    slice_bytes: u64,
    wanted: VecDeque<WantedBuild>,
    backfill: Option<Backfill>,
    /// An index was dropped, and its space is not freed yet.
    must_compact: bool,
    /// The builds of an earlier run were compared with the replicas.
    has_checked_loaded: bool,
}

impl Builder {
    pub fn new(engine: Arc<dyn Engine>, indexes: Arc<Indexes>, slice_bytes: u64) -> Self {
        let wanted = VecDeque::new();
        Self {
            engine,
            indexes,
            slice_bytes,
            wanted,
            backfill: None,
            must_compact: false,
            has_checked_loaded: false,
        }
    }

    /// Removes the builds that are not needed, and plans the next steps. `replicas` returns the spans of the node's
    /// replicas, first those that are to be served first; it is not called on a node without indexes.
    /// The call may be repeated after an error.
    pub fn review(&mut self, replicas: impl FnOnce() -> Vec<Span>, has_space: bool) -> Result<()> {
        self.indexes.find_garbage(&*self.engine, &mut self.indexes.lock_changes())?;
        let Some(mut defined) = self.indexes.defined() else { return Ok(()) };
        let histories = self.indexes.long_histories();
        if !histories.is_empty() {
            defined.push(Arc::new(Index::by_version(histories)));
        }
        let replicas = if defined.is_empty() { Vec::new() } else { replicas() };
        if !std::mem::replace(&mut self.has_checked_loaded, true) {
            self.wear_out_cleared(&replicas);
        }
        let engine = &*self.engine;
        let slicer = LazyCell::new(|| Slicer::new(engine));
        let bytes_of = |span: &Span| slicer.bytes(span);
        let sizes = SpanSizes { slice_bytes: self.slice_bytes, bytes_of: &bytes_of };
        let mut changes = self.indexes.lock_changes();
        let table = self.indexes.table.read();
        let mut review = review(&table, &defined, &replicas, has_space, sizes);
        self.must_compact |= table
            .indexes
            .iter()
            .any(|own| !defined.iter().any(|index| index.definition == own.index.definition));
        let mut counts = WriteBatch::new();
        for build in table.builds().filter(|build| build.is_ready() && build.take_has_changed()) {
            counts.put(Family::Meta, &BuildRecord::key(build.id), &build.record().encode());
        }
        drop(table);
        if !counts.is_empty() {
            self.engine.write(&counts, Durability::Buffered)?;
        }
        let occupied = review.orphans.iter().filter(|build| self.has_versions(&build.bounds));
        review.kept.extend(occupied.map(|build| build.id));
        let is_removed = |build: &Build| !review.kept.contains(&build.id);
        self.indexes.remove(&*self.engine, &mut changes, Durability::Buffered, is_removed)?;
        self.wanted = review.wanted.into();
        *self.indexes.progress.lock() = review.progress;
        Ok(())
    }

    /// Does a part of what the last review has planned.
    /// A build that meets an error is given up, and planned again by the next review.
    pub fn step(&mut self) -> Result<Step> {
        if self.delete_garbage()? {
            return Ok(Step::Worked);
        }
        if std::mem::take(&mut self.must_compact) {
            compact_entries(&*self.engine)?;
            return Ok(Step::Worked);
        }
        if self.backfill.is_none()
            && let Some(wanted) = self.take_wanted_slice()?
        {
            self.backfill = self.begin_build(wanted);
        }
        let Some(backfill) = self.backfill.take() else { return Ok(Step::Idle) };
        let id = backfill.build.id;
        let continued = self.continue_build(backfill);
        if continued.is_err() {
            let mut changes = self.indexes.lock_changes();
            let is_failed = |build: &Build| build.id == id;
            self.indexes.remove(&*self.engine, &mut changes, Durability::Buffered, is_failed)?;
        }
        continued
    }

    /// Wears out the builds with an empty part outside all replicas. An earlier run may have removed a replica there, and
    /// stopped before it stored the count.
    fn wear_out_cleared(&self, replicas: &[Span]) {
        for gap in without(&Span::all(), replicas) {
            let (outside, table) = (bounds(&gap), self.indexes.table.read());
            let builds: Vec<_> =
                table.indexes.iter().flat_map(|own| own.overlapping(&outside)).cloned().collect();
            drop(table);
            for build in builds {
                if build.span.intersect(&gap).is_some_and(|it| !self.has_versions(&bounds(&it))) {
                    build.wear_out();
                }
            }
        }
    }

    /// False also if the span cannot be read, because a build may always be removed.
    fn has_versions(&self, bounds: &SpanBounds) -> bool {
        let snapshot = self.engine.snapshot();
        let iter = snapshot.iterator(Family::Write, &bounds.lower, &bounds.upper);
        iter.and_then(|mut iter| iter.seek_to_first()).unwrap_or(false)
    }

    /// Deletes some entries of a removed build. False if there is none.
    fn delete_garbage(&self) -> Result<bool> {
        let mut changes = self.indexes.lock_changes();
        let Some(id) = self.indexes.next_garbage(&changes) else { return Ok(false) };
        let (lower, upper) = (entries::head(id), entries::head(BuildId(id.0 + 1)));
        let snapshot = self.engine.snapshot();
        let mut iter = snapshot.iterator(FAMILY, &lower, &upper)?;
        let (mut count, mut valid) = (0, iter.seek_to_first()?);
        let first = iter.key().to_vec();
        while valid && count < DELETED_ENTRIES_MAX {
            (count, valid) = (count + 1, iter.next()?);
        }
        if count > 0 {
            let mut batch = WriteBatch::new();
            batch.delete_span(FAMILY, &first, if valid { iter.key() } else { &upper });
            self.engine.write(&batch, Durability::Buffered)?;
        }
        if !valid {
            changes.garbage.pop();
        }
        Ok(true)
    }

    /// Takes the first slice of the most urgent span. Only that one is searched, because a review plans the rest anew.
    fn take_wanted_slice(&mut self) -> Result<Option<WantedBuild>> {
        let Some(mut wanted) = self.wanted.pop_front() else { return Ok(None) };
        let slicer = Slicer::new(&*self.engine);
        let bytes = slicer.bytes(&wanted.span);
        let slices = bytes.div_ceil(self.slice_bytes.max(1));
        if slices > 1
            && let Some(end) = slicer.key_after(&wanted.span, bytes / slices)?
        {
            let mut rest = wanted.clone();
            rest.span.start.clone_from(&end);
            wanted.span.end = end;
            self.wanted.push_front(rest);
        }
        Ok(Some(wanted))
    }

    fn begin_build(&self, WantedBuild { index, span, .. }: WantedBuild) -> Option<Backfill> {
        let mut changes = self.indexes.lock_changes();
        let next_id = changes.next_id.as_mut()?;
        let build = Arc::new(Build::new(BuildId(*next_id), index, span, &self.indexes.run_memory));
        *next_id += 1;
        self.indexes.change_table(|table| table.insert(Arc::clone(&build)));
        Some(Backfill { next: build.bounds.lower.clone(), build })
    }

    fn continue_build(&mut self, Backfill { build, next }: Backfill) -> Result<Step> {
        let mut page = self.read_page(&build, &next)?;
        // Neighbouring keys are cheaper to insert.
        page.entries.sort_unstable();
        let mut batch = WriteBatch::new();
        for (entry, value) in &page.entries {
            batch.put(FAMILY, entry, value);
        }
        let _changes = self.indexes.lock_changes();
        if !self.indexes.table.read().builds().any(|known| known.id == build.id) {
            return Ok(Step::Worked);
        }
        build.count_entries(page.entries.len() as u64);
        if page.next.is_none() {
            batch.put(Family::Meta, &BuildRecord::key(build.id), &build.record().encode());
        }
        self.engine.write(&batch, Durability::Buffered)?;
        let Some(next) = page.next else {
            build.set_ready();
            return Ok(Step::Built);
        };
        self.backfill = Some(Backfill { build, next });
        Ok(Step::Worked)
    }

    /// Each page has a snapshot of its own. A version that it lacks is removed, or gets its entry when it is written.
    fn read_page(&self, build: &Build, from: &[u8]) -> Result<BackfillPage> {
        let snapshot = self.engine.snapshot();
        let mut iter = snapshot.iterator(Family::Write, from, &build.bounds.upper)?;
        let (mut page, mut records, mut bytes) = (BackfillPage::default(), 0, 0);
        let (mut entry, mut valid) = (Vec::new(), iter.seek_to_first()?);
        while valid && records < BACKFILL_RECORDS_MAX && bytes < BACKFILL_BYTES_MAX {
            let data = |key: &[u8]| snapshot.get(Family::Data, key).ok().flatten();
            if build.index.is_by_version() {
                if let Some(entry) = entries::of_record(build.id, iter.key(), iter.value()) {
                    bytes += entry.len();
                    page.entries.push((entry, entries::VERSION_VALUE));
                }
            } else if let Some(version) = PutVersion::of_record(iter.key(), iter.value(), data) {
                let value = version.encode(&build.index, &mut entry);
                entry[..HEAD_BYTES].copy_from_slice(&entries::head(build.id));
                page.entries.push((entry.clone(), value));
                bytes += version.size_bytes();
            }
            (records, valid) = (records + 1, iter.next()?);
        }
        page.next = valid.then(|| iter.key().to_vec());
        Ok(page)
    }
}
