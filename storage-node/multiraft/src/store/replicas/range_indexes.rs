//! The fences, range tombstones and dead runs of a replica in memory, kept up to date entry by entry.
//!
//! This module finds the version of these indexes that belongs to an engine snapshot; `rangedb_mvcc` interprets them.
//!
//! The versions form a list from older to newer ones. The apply thread appends a version *before* it writes the entry,
//! and publishes it afterwards. A reader takes the published version *before* its snapshot, so the version of the
//! snapshot is that one or follows it in the list. A version is freed when no reader holds it or an earlier one.
//!
//! Before the data changes in any other way (a split, a merge, a snapshot), an empty version is appended. Readers that
//! find one in their list load the indexes from their snapshot.

use parking_lot::Mutex;
use rangedb_engine::{BatchOp, Family, Snapshot, WriteBatch};
use rangedb_mvcc::state::{AppliedState, RangeRecord as _};
use rangedb_mvcc::{DeadRunPool, DeadRuns, FenceSet, NodeBudget, Result, TombstoneSet};
use rangedb_types::{RangeDescriptor, RangeId, Span};
use std::sync::{Arc, OnceLock};

/// The memory for the indexes of all replicas of a node.
pub struct IndexMemory {
    pub dead_runs: Arc<DeadRunPool>,
    pub fences: NodeBudget,
}

/// The indexes of one range in one state. Clones share their memory.
#[derive(Clone, Debug, Default)]
pub struct RangeIndexes {
    pub fences: FenceSet,
    pub tombstones: TombstoneSet,
}

impl RangeIndexes {
    fn load(snapshot: &dyn Snapshot, range_id: RangeId, span: &Span) -> Result<Self> {
        let fences = FenceSet::load(snapshot, range_id)?;
        Ok(Self { fences, tombstones: TombstoneSet::load(snapshot, span)? })
    }

    /// The indexes after the changes of an entry; `None` if they are the same.
    fn after<'a>(
        &self,
        range_id: RangeId,
        changes: impl Iterator<Item = BatchOp<'a>>,
    ) -> Result<Option<Self>> {
        let mut next: Option<Self> = None;
        for change in changes {
            let (family, key, value) = match change {
                BatchOp::Put { family, key, value } => (family, key, Some(value)),
                BatchOp::Delete { family, key } => (family, key, None),
                BatchOp::DeleteSpan { .. } => unreachable!("entries change single records"),
            };
            match family {
                Family::RangeTombstone => {
                    next.get_or_insert_with(|| self.clone()).tombstones.apply(key, value)?;
                }
                Family::Meta if rangedb_mvcc::fence::decode_key(key).is_some() => {
                    next.get_or_insert_with(|| self.clone()).fences.apply(range_id, key, value)?;
                }
                _ => {}
            }
        }
        Ok(next)
    }
}

#[derive(Default)]
struct IndexVersion {
    /// The log index of the entry that produced this version of the range's in-memory indexes.
    applied_index: u64,
    /// The bounds of the range and its indexes. `None` if readers must load the indexes from their snapshot.
    contents: Option<(Arc<Span>, RangeIndexes)>,
    next: OnceLock<Arc<IndexVersion>>,
}

impl Drop for IndexVersion {
    /// Frees the following versions in a loop, because dropping a long list recursively would overflow the stack.
    fn drop(&mut self) {
        let mut next = self.next.take();
        while let Some(mut version) = next.and_then(Arc::into_inner) {
            next = version.next.take();
        }
    }
}

/// A reader's position in the list of index versions. It keeps all later versions in memory, so drop it soon. The
/// default cursor always loads the indexes from the snapshot.
#[derive(Default)]
pub struct IndexCursor(Arc<IndexVersion>);

impl IndexCursor {
    /// The fences at the position of the cursor, if they are in memory.
    pub fn fences(&self) -> Option<FenceSet> {
        self.0.contents.as_ref().map(|(_, indexes)| indexes.fences.clone())
    }

    /// The fences, range tombstones and dead runs that match `snapshot`, from memory if possible. The snapshot must
    /// have been taken after this cursor, and `span` must be the span of the whole range.
    pub fn at(
        &self,
        snapshot: &dyn Snapshot,
        range_id: RangeId,
        span: &Span,
    ) -> Result<RangeIndexes> {
        let mut found = &self.0.contents;
        if found.is_some() && self.0.next.get().is_some() {
            let applied = AppliedState::load(snapshot, range_id)?.unwrap_or_default().index;
            for version in std::iter::successors(self.0.next.get(), |it| it.next.get()) {
                if version.contents.is_none() {
                    return RangeIndexes::load(snapshot, range_id, span);
                }
                if version.applied_index <= applied {
                    found = &version.contents;
                }
            }
        }
        match found {
            Some((bounds, indexes)) if **bounds == *span => Ok(indexes.clone()),
            _ => RangeIndexes::load(snapshot, range_id, span),
        }
    }
}

/// Identifies one call of [`IndexVersions::reset`], so that `load` can detect whether another reset has followed.
pub struct IndexReset(Arc<IndexVersion>);

/// The list of versions of one replica's indexes.
pub(crate) struct IndexVersions {
    /// The end of the list. It is locked before `published`.
    newest: Mutex<Arc<IndexVersion>>,
    /// The version of the indexes at which new cursors start. It is never ahead of the engine: either the log entry
    /// that produced it is written, or it is empty and makes readers load the indexes themselves.
    published: Mutex<Arc<IndexVersion>>,
}

impl Default for IndexVersions {
    fn default() -> Self {
        let unknown = Arc::<IndexVersion>::default();
        Self { newest: Mutex::new(Arc::clone(&unknown)), published: Mutex::new(unknown) }
    }
}

impl IndexVersions {
    pub(crate) fn cursor(&self) -> IndexCursor {
        IndexCursor(Arc::clone(&self.published.lock()))
    }

    /// Appends a version if a log entry changes the indexes. Call before the entry is written. The entry's changes are
    /// those of `batch` from position `first` on.
    pub(crate) fn stage(
        &self,
        range_id: RangeId,
        applied_index: u64,
        batch: &WriteBatch,
        first: usize,
    ) {
        let mut newest = self.newest.lock();
        let Some((span, indexes)) = &newest.contents else { return };
        indexes.tombstones.stage(applied_index, batch.iter_from(first));
        let contents = match indexes.after(range_id, batch.iter_from(first)) {
            Ok(None) => return,
            Ok(Some(indexes)) => Some((Arc::clone(span), indexes)),
            // The entry writes a record that cannot be decoded. Without cached indexes, readers load that record from
            // the engine, and report the error.
            Err(_) => None,
        };
        append(&mut newest, applied_index, contents);
    }

    /// Makes new readers start at the newest version. Call when all staged entries are written.
    pub(crate) fn publish(&self) {
        let newest = self.newest.lock();
        let replaced = std::mem::replace(&mut *self.published.lock(), Arc::clone(&newest));
        // The old versions are freed after `published` is unlocked, so that readers do not wait for that.
        drop(replaced);
    }

    /// Makes readers load the indexes from their snapshots. Call before the replica's data changes without
    /// [`Self::stage`], as in a split, a merge or the installation of a snapshot.
    pub(crate) fn reset(&self) -> IndexReset {
        let mut newest = self.newest.lock();
        append(&mut newest, 0, None);
        *self.published.lock() = Arc::clone(&newest);
        IndexReset(Arc::clone(&newest))
    }

    /// Rebuilds the indexes from the engine, once the change for which `reset` was made is written. Has no effect if
    /// there was another reset since.
    pub(crate) fn load(
        &self,
        reset: &IndexReset,
        snapshot: &dyn Snapshot,
        range: &RangeDescriptor,
        pool: &IndexMemory,
    ) {
        // After an error the indexes stay unknown, so readers load them themselves and report the error.
        let Ok(mut indexes) = RangeIndexes::load(snapshot, range.range_id, &range.span) else {
            return;
        };
        let Ok(dead_runs) = DeadRuns::new(snapshot, range.range_id, &pool.dead_runs) else {
            return;
        };
        indexes.tombstones.track(dead_runs);
        indexes.fences.track(pool.fences.share());
        let mut newest = self.newest.lock();
        if Arc::ptr_eq(&newest, &reset.0) {
            append(&mut newest, 0, Some((Arc::new(range.span.clone()), indexes)));
            *self.published.lock() = Arc::clone(&newest);
        }
    }
}

fn append(
    newest: &mut Arc<IndexVersion>,
    applied_index: u64,
    contents: Option<(Arc<Span>, RangeIndexes)>,
) {
    let version = Arc::new(IndexVersion { applied_index, contents, next: OnceLock::new() });
    assert!(newest.next.set(Arc::clone(&version)).is_ok(), "only the end of the list is extended");
    *newest = version;
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings};
    use rangedb_mvcc::{delete_range, fence};
    use rangedb_types::{Epoch, RequestId, Timestamp};

    const RANGE: RangeId = RangeId(1);

    fn pool() -> IndexMemory {
        IndexMemory { dead_runs: DeadRunPool::new(1, || ()), fences: NodeBudget::default() }
    }

    struct IndexedReplica {
        engine: Arc<dyn Engine>,
        versions: IndexVersions,
        range: RangeDescriptor,
        _folder: tempfile::TempDir,
    }

    impl IndexedReplica {
        fn new() -> Self {
            let folder = tempfile::tempdir().unwrap();
            let (path, settings) = (folder.path().join("data"), EngineSettings::default());
            let engine = rangedb_engine::open(EngineKind::RocksDb, &path, &settings).unwrap();
            let epoch = Epoch { version: 1, conf_version: 1 };
            let range =
                RangeDescriptor { range_id: RANGE, span: Span::all(), epoch, replicas: Vec::new() };
            let versions = IndexVersions::default();
            versions.load(&versions.reset(), &*engine.snapshot(), &range, &pool());
            Self { engine, versions, range, _folder: folder }
        }

        /// The batch of an entry that deletes all keys and fences a request, both at its index.
        fn entry(index: u64) -> WriteBatch {
            let (mut batch, at, id) =
                (WriteBatch::new(), Timestamp(index), RequestId(index.into()));
            delete_range(&Span::all(), at, id).iter().for_each(|it| it.add_to(&mut batch));
            fence::fence(RANGE, id, at).add_to(&mut batch);
            AppliedState { index, ..AppliedState::default() }.put(&mut batch, RANGE);
            batch
        }

        fn write(&self, index: u64) {
            self.engine.write(&Self::entry(index), Durability::Buffered).unwrap();
        }

        fn stage(&self, index: u64) {
            self.versions.stage(RANGE, index, &Self::entry(index), 0);
        }
    }

    /// The timestamp of the newest range tombstone over the key `k` (0 if none), and the number of fences.
    fn seen(cursor: &IndexCursor, snapshot: &dyn Snapshot) -> (u64, usize) {
        let indexes = cursor.at(snapshot, RANGE, &Span::all()).unwrap();
        (
            indexes.tombstones.newest(b"k", Timestamp::MAX).unwrap_or_default().0,
            indexes.fences.len(),
        )
    }

    #[test]
    fn a_snapshot_gets_its_own_version_without_a_scan_at_every_step_of_a_write() {
        let replica = IndexedReplica::new();
        let (mut cursors, mut reads) = (Vec::new(), Vec::new());
        let mut read = |written: u64| {
            cursors.push(replica.versions.cursor());
            reads.push((replica.engine.snapshot(), written));
        };
        for index in 1..=4 {
            replica.stage(index);
            read(index - 1);
            replica.write(index);
            read(index);
            replica.versions.publish();
            read(index);
        }
        let moves = replica.engine.stats().iterator_moves;
        for (at, (snapshot, written)) in reads.iter().enumerate() {
            for cursor in &cursors[..=at] {
                assert_eq!(seen(cursor, &**snapshot), (*written, *written as usize));
            }
        }
        assert_eq!(replica.engine.stats().iterator_moves, moves);
    }

    #[test]
    fn data_that_is_replaced_is_never_read_with_old_indexes() {
        let replica = IndexedReplica::new();
        let early = replica.versions.cursor();
        let (first, stale) = (replica.versions.reset(), replica.engine.snapshot());
        let second = replica.versions.reset();
        replica.write(7);
        replica.versions.load(&first, &*stale, &replica.range, &pool());
        let between = replica.versions.cursor();
        let snapshot = replica.engine.snapshot();
        replica.versions.load(&second, &*snapshot, &replica.range, &pool());
        for cursor in [early, between, replica.versions.cursor()] {
            assert_eq!(seen(&cursor, &*snapshot), (7, 1));
        }
    }

    #[test]
    fn a_long_list_of_versions_is_freed() {
        let versions = IndexVersions::default();
        let (cursor, second) = (versions.cursor(), Arc::downgrade(&versions.reset().0));
        for _ in 0..200_000 {
            versions.reset();
        }
        drop(cursor);
        assert!(second.upgrade().is_none());
    }
}
