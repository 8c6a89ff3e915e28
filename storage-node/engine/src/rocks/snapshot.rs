//! Snapshots and iterators.

use super::Database;
use crate::newest::{CacheView, CachedIter};
use crate::{
    EngineError, Family, Iter, Result, Snapshot, VERSION_BYTES, VersionEntry, without_version,
};
use bytes::Bytes;
use rocksdb::{
    DB, DBRawIteratorWithThreadMode, PerfContext, PerfMetric, ReadOptions, SnapshotWithThreadMode,
};
use self_cell::self_cell;
use std::sync::Arc;

/// The versions of one key that are stepped over before an iterator seeks instead.
const STEPS_BEFORE_SEEK: usize = 8;
/// After such a key, this many keys get one step only: neighbours tend to have as many versions.
const EARLY_SEEKS: usize = 8;
/// Fewer removed locks in a read are no reason to cache the keys of the lock family.
const REMOVED_LOCKS_MIN: usize = 64;

type RawSnapshot<'a> = SnapshotWithThreadMode<'a, DB>;

self_cell!(
    /// A snapshot with the database that it borrows.
    struct OwnedSnapshot {
        owner: Arc<Database>,
        #[covariant]
        dependent: RawSnapshot,
    }
);

pub(super) struct RocksSnapshot {
    snapshot: OwnedSnapshot,
    /// See [`CacheView`].
    settled: u64,
}

impl RocksSnapshot {
    pub(super) fn new(database: Arc<Database>) -> Self {
        let settled = database.versions().settled();
        let snapshot = OwnedSnapshot::new(database, |database| database.db().snapshot());
        Self { snapshot, settled }
    }

    fn cache(&self) -> CacheView<'_> {
        CacheView { cache: self.database().versions(), settled: self.settled }
    }

    fn cached_first_version(&self, family: Family, seek: &[u8]) -> Option<Option<VersionEntry>> {
        if family == Family::Write { self.cache().first_version(seek) } else { None }
    }

    /// Loads the keys of the lock family into the version cache, if that is due after a read of so many keys.
    fn load_locks(&self, keys: usize) {
        let latest = || -> Arc<dyn Snapshot> {
            Arc::new(Self::new(Arc::clone(self.snapshot.borrow_owner())))
        };
        // The read does not depend on it, and the engine has recorded any damage.
        let _ = self.database().versions().load_locks(keys, latest);
    }

    /// [`Snapshot::first_version`] without the cache. It opens `iter` if that is empty.
    fn stored_first_version<'a>(
        &'a self,
        family: Family,
        iter: &mut Option<DBRawIteratorWithThreadMode<'a, DB>>,
        seek: &[u8],
    ) -> Result<Option<VersionEntry>> {
        let open = match iter.take() {
            Some(open) => open,
            None => self.prefix_iterator(family)?,
        };
        first_version(self.database(), iter.insert(open), seek)
    }

    fn raw(&self) -> &RawSnapshot<'_> {
        self.snapshot.borrow_dependent()
    }

    fn database(&self) -> &Database {
        self.snapshot.borrow_owner()
    }

    fn handle(&self, family: Family) -> &rocksdb::ColumnFamily {
        self.snapshot.borrow_owner().handle(family)
    }

    /// An iterator over the keys that equal the sought key except for the version.
    fn prefix_iterator(&self, family: Family) -> Result<DBRawIteratorWithThreadMode<'_, DB>> {
        if !family.is_versioned() {
            return Err(EngineError::Invalid {
                detail: format!("the keys of {family} have no versions"),
            });
        }
        let mut options = ReadOptions::default();
        options.set_prefix_same_as_start(true);
        Ok(self.raw().raw_iterator_cf_opt(self.handle(family), options))
    }
}

impl Snapshot for RocksSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        if family == Family::Lock && self.cache().has_no_locks(&[key]) {
            return Ok(None);
        }
        let value =
            self.raw().get_cf(self.handle(family), key).map_err(self.database().errors())?;
        Ok(value.map(Bytes::from))
    }

    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>> {
        if family == Family::Lock && self.cache().has_no_locks(keys) {
            return Ok(vec![None; keys.len()]);
        }
        let mut options = ReadOptions::default();
        options.set_snapshot(self.raw());
        let sorted = keys.is_sorted();
        let database = self.snapshot.borrow_owner();
        database
            .db()
            .batched_multi_get_cf_opt(self.handle(family), keys.iter(), sorted, &options)
            .into_iter()
            .map(|value| {
                Ok(value.map_err(database.errors())?.map(|value| Bytes::copy_from_slice(&value)))
            })
            .collect()
    }

    fn iterator(&self, family: Family, lower: &[u8], upper: &[u8]) -> Result<Box<dyn Iter + '_>> {
        let mut options = ReadOptions::default();
        options.set_total_order_seek(true);
        if !lower.is_empty() {
            options.set_iterate_lower_bound(lower);
        }
        if !upper.is_empty() {
            options.set_iterate_upper_bound(upper);
        }
        let iter = self.raw().raw_iterator_cf_opt(self.handle(family), options);
        let database = self.database();
        Ok(Box::new(RocksIter { database, iter, valid: false, prefix: Vec::new(), early_seeks: 0 }))
    }

    fn lock_candidates(&self, lower: &[u8], upper: &[u8]) -> Option<Vec<Vec<u8>>> {
        self.cache().lock_candidates(lower, upper)
    }

    fn report_removed_locks(&self, count: usize) {
        if count >= REMOVED_LOCKS_MIN {
            self.load_locks(count);
        }
    }

    fn skipped_deletions(&self) -> usize {
        PerfContext::default().metric(PerfMetric::InternalDeleteSkippedCount) as usize
    }

    fn version_iterator(&self, lower: &[u8], upper: &[u8]) -> Result<Box<dyn Iter + '_>> {
        Ok(Box::new(CachedIter::new(self.cache(), self, lower, upper)))
    }

    fn first_version(&self, family: Family, seek: &[u8]) -> Result<Option<VersionEntry>> {
        match self.cached_first_version(family, seek) {
            Some(found) => Ok(found),
            None => first_version(self.database(), &mut self.prefix_iterator(family)?, seek),
        }
    }

    fn first_versions(&self, family: Family, seeks: &[&[u8]]) -> Result<Vec<Option<VersionEntry>>> {
        let mut iter = None;
        let find = |seek: &&[u8]| match self.cached_first_version(family, seek) {
            Some(found) => Ok(found),
            None => self.stored_first_version(family, &mut iter, seek),
        };
        seeks.iter().map(find).collect()
    }

    fn first_versions_and_cache(&self, seeks: &[&[u8]]) -> Result<Vec<Option<VersionEntry>>> {
        self.load_locks(seeks.len());
        let mut iter = None;
        let mut stored = |seek: &[u8]| self.stored_first_version(Family::Write, &mut iter, seek);
        seeks.iter().map(|seek| self.cache().first_version_and_cache(seek, &mut stored)).collect()
    }
}

fn first_version(
    database: &Database,
    iter: &mut DBRawIteratorWithThreadMode<'_, DB>,
    seek: &[u8],
) -> Result<Option<VersionEntry>> {
    iter.seek(seek);
    let Some((key, value)) = iter.item() else {
        iter.status().map_err(database.errors())?;
        return Ok(None);
    };
    let (Some((prefix, version)), Some((sought, _))) =
        (key.split_last_chunk::<VERSION_BYTES>(), seek.split_last_chunk::<VERSION_BYTES>())
    else {
        return Err(EngineError::Invalid { detail: "a key is too short for a version".into() });
    };
    // The iterator should have stopped by itself. Checked again, because a wrong result would go unnoticed.
    if prefix != sought {
        return Ok(None);
    }
    Ok(Some(VersionEntry { version: *version, value: Bytes::copy_from_slice(value) }))
}

struct RocksIter<'a> {
    database: &'a Database,
    iter: DBRawIteratorWithThreadMode<'a, DB>,
    /// A cached `iter.valid()`, which is a call into RocksDB.
    valid: bool,
    /// A reused buffer of `next_prefix`.
    prefix: Vec<u8>,
    /// What is left of [`EARLY_SEEKS`].
    early_seeks: usize,
}

impl RocksIter<'_> {
    /// Returns whether the last move found a key, or the error that stopped the iterator.
    fn check_move(&mut self) -> Result<bool> {
        self.valid = self.iter.valid();
        if !self.valid {
            self.iter.status().map_err(self.database.errors())?;
        }
        Ok(self.valid)
    }

    fn check_valid(&self) -> Result<()> {
        if self.valid {
            return Ok(());
        }
        self.iter.status().map_err(self.database.errors())?;
        Err(EngineError::Invalid { detail: "an invalid iterator was moved".into() })
    }
}

impl Iter for RocksIter<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.iter.seek(key);
        self.check_move()
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.iter.seek_for_prev(key);
        self.check_move()
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.iter.seek_to_first();
        self.check_move()
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.iter.seek_to_last();
        self.check_move()
    }

    fn next(&mut self) -> Result<bool> {
        self.check_valid()?;
        self.iter.next();
        self.check_move()
    }

    fn prev(&mut self) -> Result<bool> {
        self.check_valid()?;
        self.iter.prev();
        self.check_move()
    }

    fn next_prefix(&mut self) -> Result<bool> {
        self.check_valid()?;
        self.prefix.clear();
        self.prefix.extend_from_slice(without_version(self.iter.key().unwrap_or_default()));
        let is_early = self.early_seeks > 0;
        self.early_seeks = self.early_seeks.saturating_sub(1);
        let steps = if is_early { 1 } else { STEPS_BEFORE_SEEK };
        for _ in 0..steps {
            if !self.next()? || without_version(self.key()) != self.prefix {
                return Ok(self.valid);
            }
        }
        if !is_early {
            self.early_seeks = EARLY_SEEKS;
        }
        // The additional byte sorts behind the last possible version.
        self.prefix.extend_from_slice(&[u8::MAX; VERSION_BYTES + 1]);
        self.iter.seek(&self.prefix);
        self.check_move()
    }

    fn valid(&self) -> bool {
        self.valid
    }

    fn key(&self) -> &[u8] {
        self.iter.key().unwrap_or_default()
    }

    fn value(&self) -> &[u8] {
        self.iter.value().unwrap_or_default()
    }
}
