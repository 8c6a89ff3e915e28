//! A snapshot of a node's engine. It reads through the real version cache wherever a snapshot of RocksDB does.

use crate::store::Store;
use bytes::Bytes;
use rangedb_engine::{
    CacheView, CachedIter, Family, Iter, Result, Snapshot, VersionCache, VersionEntry,
};
use rangedb_sim_tables::Tables;
use std::sync::Arc;

pub(crate) struct CachedSnapshot {
    store: Arc<Store<Tables>>,
    tables: Tables,
    versions: Arc<VersionCache>,
    settled: u64,
}

impl CachedSnapshot {
    pub fn new(store: &Arc<Store<Tables>>, versions: &Arc<VersionCache>) -> Self {
        let settled = versions.settled();
        let tables = store.snapshot();
        Self { store: Arc::clone(store), tables, versions: Arc::clone(versions), settled }
    }

    /// The snapshot of a load. A load reads the disk, so writes can overtake it.
    pub fn for_load(store: &Arc<Store<Tables>>, versions: &Arc<VersionCache>) -> Arc<dyn Snapshot> {
        let snapshot = Self::new(store, versions);
        store.device.wait_for_kernel();
        Arc::new(snapshot)
    }

    fn cache(&self) -> CacheView<'_> {
        CacheView { cache: &self.versions, settled: self.settled }
    }
}

impl Snapshot for CachedSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let is_absent = family == Family::Lock && self.cache().has_no_locks(&[key]);
        if is_absent { Ok(None) } else { self.tables.get(family, key) }
    }

    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>> {
        keys.iter().map(|key| self.get(family, key)).collect()
    }

    fn iterator(&self, family: Family, lower: &[u8], upper: &[u8]) -> Result<Box<dyn Iter + '_>> {
        self.tables.iterator(family, lower, upper)
    }

    fn lock_candidates(&self, lower: &[u8], upper: &[u8]) -> Option<Vec<Vec<u8>>> {
        self.cache().lock_candidates(lower, upper)
    }

    fn version_iterator(&self, lower: &[u8], upper: &[u8]) -> Result<Box<dyn Iter + '_>> {
        Ok(Box::new(CachedIter::new(self.cache(), self, lower, upper)))
    }

    fn first_version(&self, family: Family, seek: &[u8]) -> Result<Option<VersionEntry>> {
        let cached = if family == Family::Write { self.cache().first_version(seek) } else { None };
        cached.map_or_else(|| self.tables.first_version(family, seek), Ok)
    }

    fn first_versions(&self, family: Family, seeks: &[&[u8]]) -> Result<Vec<Option<VersionEntry>>> {
        seeks.iter().map(|seek| self.first_version(family, seek)).collect()
    }

    fn first_versions_and_cache(&self, seeks: &[&[u8]]) -> Result<Vec<Option<VersionEntry>>> {
        self.versions.load_locks(seeks.len(), || Self::for_load(&self.store, &self.versions))?;
        // Writes can overtake the read before the cache gets its result. One wait stands for all keys.
        let mut has_waited = false;
        let mut stored = |seek: &[u8]| {
            if !std::mem::replace(&mut has_waited, true) {
                self.store.device.wait_for_kernel();
            }
            self.tables.first_version(Family::Write, seek)
        };
        seeks.iter().map(|seek| self.cache().first_version_and_cache(seek, &mut stored)).collect()
    }
}
