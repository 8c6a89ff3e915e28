//! The indexes of a node, as writers, queries and the builder share them.
//!
//! The life of a build, and the order that keeps the invariant of the crate:
//!
//! 1. It enters the table. Every write shares the lock `writes` until it is in the engine, so a write either adds
//!    its entries, or is in every later snapshot.
//! 2. The backfill adds the entries of the versions in such snapshots.
//! 3. Its record is written. A crash loses only the newest writes, so the record never survives an entry.
//! 4. Its record is deleted. Then it leaves the table, and then its entries are deleted.

use crate::build::{Build, Index};
use crate::entries::{self, FAMILY};
use crate::review::{IndexProgress, without};
use crate::table::Table;
use parking_lot::{Mutex, RwLock};
use rangedb_engine::{Durability, Engine, EngineError, Family, Snapshot, WriteBatch};
use rangedb_mvcc::state::{BuildId, BuildRecord};
use rangedb_mvcc::{EntryRunMemory, MvccError, Result, SpanBounds, bounds};
use rangedb_query::Dialect;
use rangedb_types::{FeatureGate, FeatureLevel, Span, invariant, planted};
use std::collections::HashSet;
use std::sync::{Arc, MutexGuard, PoisonError};

/// The secondary indexes of one node. The default has none.
///
/// The two locks that are held while the engine writes are those of std: simulated threads can wait for no others.
#[derive(Default)]
pub struct Indexes {
    /// Locked last, and never while the engine writes, so queries do not wait for a full disk.
    pub(crate) table: RwLock<Table>,
    /// Locked after `changes`. Shared by writes, and exclusive while the table changes.
    writes: std::sync::RwLock<()>,
    /// Held while a build is changed in the table or in the engine, and during a bulk load.
    changes: std::sync::Mutex<Changes>,
    /// `None` until placement has sent them.
    defined: Mutex<Option<Vec<Arc<Index>>>>,
    /// The spans of the index by version. Until placement has sent them, those of its stored builds.
    long_histories: Mutex<Vec<Span>>,
    levels: FeatureGate,
    pub(crate) progress: Mutex<Vec<IndexProgress>>,
    pub(crate) run_memory: EntryRunMemory,
}

/// What removed builds have left.
#[derive(Default)]
pub(crate) struct Changes {
    /// The builds whose entries are still to be deleted.
    pub garbage: Vec<BuildId>,
    /// Above that of every entry and of every build of this run, whose record a snapshot may still have. `None` until
    /// the entries were searched.
    pub next_id: Option<u64>,
}

impl Indexes {
    /// Loads the builds that were ready. The entries of all others are garbage, which the builder finds.
    pub fn load(snapshot: &dyn Snapshot, levels: FeatureGate) -> Result<Self> {
        let (mut table, run_memory) = (Table::default(), EntryRunMemory::default());
        for (id, record) in BuildRecord::load_all(snapshot)? {
            let index = Index::new(record.definition.clone()).map_err(|_| MvccError::Damaged {
                family: Family::Meta,
                detail: "a field of an index is no path",
            })?;
            table.insert(Arc::new(Build::of_record(id, Arc::new(index), record, &run_memory)));
        }
        let by_version = table.builds().filter(|build| build.index.is_by_version());
        let long_histories = Mutex::new(union(by_version.map(|build| &build.span)));
        Ok(Self {
            table: RwLock::new(table),
            long_histories,
            levels,
            run_memory,
            ..Self::default()
        })
    }

    /// Sets the spans that the index by version is to cover. The builder follows them at its next review.
    pub fn define_long_histories(&self, spans: &[Span]) {
        *self.long_histories.lock() = union(spans);
    }

    /// The spans of the index by version: disjoint, and in key order.
    pub fn long_histories(&self) -> Vec<Span> {
        self.long_histories.lock().clone()
    }

    /// Sets the indexes that the node is to have. The builder follows them at its next review.
    pub fn define(&self, indexes: Vec<Index>) {
        *self.defined.lock() = Some(indexes.into_iter().map(Arc::new).collect());
    }

    /// The ids and levels of the defined indexes; `None` until placement has sent them.
    pub fn defined_ids(&self) -> Option<Vec<(u64, FeatureLevel)>> {
        Some(self.defined()?.iter().map(|it| (it.definition.id, it.definition.level)).collect())
    }

    /// The defined indexes, in the dialect of the active level. So a new dialect replaces all builds.
    pub(crate) fn defined(&self) -> Option<Vec<Arc<Index>>> {
        let (dialect, mut defined) = (Dialect::of(self.levels.active()), self.defined.lock());
        for index in defined.iter_mut().flatten().filter(|it| it.definition.level < dialect.level())
        {
            *index = Arc::new(index.in_dialect(dialect));
        }
        defined.clone()
    }

    /// How far each index was built at the last review.
    pub fn progress(&self) -> Vec<IndexProgress> {
        self.progress.lock().clone()
    }

    pub(crate) fn lock_changes(&self) -> MutexGuard<'_, Changes> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the table when no write is on its way to the engine.
    pub(crate) fn change_table(&self, change: impl FnOnce(&mut Table)) {
        let _no_writes = self.writes.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut self.table.write());
    }

    /// Finds the entries that an earlier run has left without a build, and the first free id, unless that is done.
    pub(crate) fn find_garbage(&self, engine: &dyn Engine, changes: &mut Changes) -> Result<()> {
        if changes.next_id.is_some() {
            return Ok(());
        }
        let mut known: Vec<_> = self.table.read().builds().map(|build| build.id).collect();
        known.extend(&changes.garbage);
        known.sort_unstable();
        let (snapshot, all) = (engine.snapshot(), entries::all_bounds());
        let mut iter = snapshot.iterator(FAMILY, &all.lower, &all.upper)?;
        let (mut next_id, mut valid) = (1, iter.seek_to_first()?);
        while valid {
            let id = entries::build_of(iter.key())?;
            if known.binary_search(&id).is_err() {
                changes.garbage.push(id);
            }
            next_id = id.0 + 1;
            valid = iter.seek(&entries::head(BuildId(next_id)))?;
        }
        changes.next_id = Some(known.last().map_or(next_id, |last| next_id.max(last.0 + 1)));
        Ok(())
    }

    /// The next removed build whose entries are to be deleted. None is before the first free id is known, which must be
    /// above theirs.
    pub(crate) fn next_garbage(&self, changes: &Changes) -> Option<BuildId> {
        let id = *changes.garbage.last().filter(|_| changes.next_id.is_some())?;
        let is_in_use = self.table.read().builds().any(|build| build.id == id);
        invariant!(!is_in_use, "a build leaves the table before its entries are deleted");
        Some(id)
    }

    /// Writes a batch together with the entries of its versions.
    pub(crate) fn write(
        &self,
        engine: &dyn Engine,
        batch: &WriteBatch,
        durability: Durability,
    ) -> Result<(), EngineError> {
        let _writing = self.writes.read().unwrap_or_else(PoisonError::into_inner);
        let table = self.table.read();
        let extended =
            if table.indexes.is_empty() { None } else { entries::extend(&table, engine, batch) };
        drop(table);
        engine.write(extended.as_ref().unwrap_or(batch), durability)
    }

    /// Removes builds: step 4 above, except for their entries.
    pub(crate) fn remove(
        &self,
        engine: &dyn Engine,
        changes: &mut Changes,
        durability: Durability,
        is_removed: impl Fn(&Build) -> bool,
    ) -> Result<(), EngineError> {
        let removed: HashSet<_> =
            self.table.read().builds().filter(|it| is_removed(it)).map(|it| it.id).collect();
        if removed.is_empty() {
            return Ok(());
        }
        let mut batch = WriteBatch::new();
        for id in &removed {
            batch.delete(Family::Meta, &BuildRecord::key(*id));
        }
        engine.write(&batch, durability)?;
        self.change_table(|table| table.retain(|build| !removed.contains(&build.id)));
        changes.garbage.extend(removed);
        Ok(())
    }

    /// Runs a bulk load of versions within these bounds, which adds no entries. The builds there are removed before.
    pub(crate) fn bulk_load(
        &self,
        engine: &dyn Engine,
        loaded: &SpanBounds,
        load: impl FnOnce() -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        // Held to the end, so that no backfill passes the keys before they are there.
        let mut changes = self.lock_changes();
        let is_stale = |it: &Build| it.overlaps(loaded) && !planted!("index-misses-snapshot");
        self.remove(engine, &mut changes, Durability::Synced, is_stale)?;
        load()
    }

    /// Frees the entries of the versions that were removed from a span, which hold parts of their values. Queries scan
    /// there until the builder has made new builds. Blocks for a long time.
    /// The call may be repeated after an error.
    pub fn reclaim(&self, engine: &dyn Engine, span: &Span) -> Result<()> {
        let (span, mut changes) = (bounds(span), self.lock_changes());
        self.find_garbage(engine, &mut changes)?;
        // Also the entries of a build that was just replaced are still in the engine's files.
        if changes.garbage.is_empty() && !self.table.read().builds().any(|it| it.overlaps(&span)) {
            return Ok(());
        }
        let is_stale = |build: &Build| build.overlaps(&span) && build.may_have_stale_entries();
        self.remove(engine, &mut changes, Durability::Buffered, is_stale)?;
        while let Some(id) = self.next_garbage(&changes) {
            let mut batch = WriteBatch::new();
            batch.delete_span(FAMILY, &entries::head(id), &entries::head(BuildId(id.0 + 1)));
            engine.write(&batch, Durability::Buffered)?;
            changes.garbage.pop();
        }
        drop(changes);
        Ok(compact_entries(engine)?)
    }
}

/// Disjoint spans, in key order, with the keys of all these.
fn union<'a>(spans: impl IntoIterator<Item = &'a Span>) -> Vec<Span> {
    Span::all().without(&without(&Span::all(), spans))
}

/// Returns the disk space of deleted entries.
pub(crate) fn compact_entries(engine: &dyn Engine) -> Result<(), EngineError> {
    let all = entries::all_bounds();
    engine.compact_family(FAMILY, &all.lower, &all.upper)?;
    // The engine's log has entries, too.
    engine.flush()
}
