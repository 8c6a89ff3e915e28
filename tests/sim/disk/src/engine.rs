//! A node's engine. It behaves like RocksDB with a write-ahead log, without compression.

use crate::snapshot::CachedSnapshot;
use crate::store::Store;
use bytes::Bytes;
use rangedb_engine::{
    BulkLoader, DiskUsage, Durability, Engine, EngineError, Family, Keyring, Result, Snapshot,
    VersionCache, VersionEntry, WriteBatch,
};
use rangedb_sim_tables::Tables;
use rangedb_sim_world::random;
use rangedb_types::key::next_key;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Each start of a node takes one of these. The small ones cause evictions.
const CACHE_BYTES: [usize; 4] = [4 << 10, 64 << 10, 8 << 20, 8 << 20];

pub(crate) struct DiskEngine {
    store: Arc<Store<Tables>>,
    versions: Arc<VersionCache>,
    is_closed: AtomicBool,
}

impl DiskEngine {
    pub fn open(store: &Arc<Store<Tables>>) -> Arc<dyn Engine> {
        let versions = Arc::new(VersionCache::new(*random::pick(&CACHE_BYTES)));
        Arc::new(Self { store: Arc::clone(store), versions, is_closed: AtomicBool::new(false) })
    }

    fn writable(&self) -> Result<&Arc<Store<Tables>>> {
        if self.is_closed.load(Ordering::Relaxed) {
            Err(EngineError::Closed)
        } else {
            Ok(&self.store)
        }
    }
}

/// Unlike a write, a new table file does not wait for space.
fn create_file(store: &Store<Tables>) -> Result<()> {
    let full = || EngineError::Full { detail: "No space left on device".to_owned() };
    store.device.allocate().then_some(()).ok_or_else(full)
}

impl Engine for DiskEngine {
    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        let store = self.writable()?;
        if batch.is_empty() && durability != Durability::Synced {
            return Ok(());
        }
        self.versions.track(batch, || {
            store.write(batch.clone(), durability);
            Ok(())
        })
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        Arc::new(CachedSnapshot::new(&self.store, &self.versions))
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.store.read(|tables| tables.get(family, key))
    }

    fn cached_version(&self, prefix: &[u8]) -> Option<Option<VersionEntry>> {
        self.versions.newest_now(prefix)
    }

    fn cache_versions(&self, start: &[u8], end: &[u8], keys: usize) -> Result<()> {
        let snapshot = || CachedSnapshot::for_load(&self.store, &self.versions);
        self.versions.load_locks(keys, snapshot)?;
        self.versions.record_read((start, end), keys, snapshot)
    }

    fn sync_wal(&self) -> Result<()> {
        self.writable()?.wait_for_space();
        self.store.sync();
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        create_file(self.writable()?)?;
        self.store.sync();
        Ok(())
    }

    fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64 {
        let tables = self.store.snapshot();
        let rows = |family| tables.rows_from(family, start).take_while(|row| &row.0[..] < end);
        let families = Family::ALL.into_iter().filter(|family| family.is_range_data());
        families.flat_map(rows).map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    fn compression_ratio(&self) -> f64 {
        1.0
    }

    fn compact(&self, _: &[u8], _: &[u8]) -> Result<()> {
        self.flush()
    }

    fn keyring(&self) -> Option<&Keyring> {
        None
    }

    fn bulk_loader(&self, _: &Path) -> Result<Box<dyn BulkLoader>> {
        // Faults wait for this line, to interrupt the installation of a snapshot.
        tracing::info!("a bulk load begins");
        let (store, versions) = (Arc::clone(self.writable()?), Arc::clone(&self.versions));
        Ok(Box::new(FileLoader { store, versions, files: BTreeMap::new() }))
    }

    fn disk_usage(&self) -> DiskUsage {
        DiskUsage { file_bytes: self.store.read(Tables::size_bytes), ..DiskUsage::default() }
    }

    fn full_disk_retries(&self) -> u64 {
        self.store.space_waits().retries
    }

    fn close(&self) -> Result<()> {
        if self.writable().is_ok() {
            self.sync_wal()?;
            self.is_closed.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Ingests one family after the other, so a crash may come between them.
struct FileLoader {
    store: Arc<Store<Tables>>,
    versions: Arc<VersionCache>,
    files: BTreeMap<Family, TableFile>,
}

#[derive(Default)]
struct TableFile {
    rows: WriteBatch,
    first_key: Vec<u8>,
    last_key: Vec<u8>,
}

impl BulkLoader for FileLoader {
    fn add(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        let file = self.files.entry(family).or_default();
        if file.rows.is_empty() {
            create_file(&self.store)?;
            file.first_key = key.to_vec();
        } else if key <= file.last_key.as_slice() {
            return Err(EngineError::Invalid {
                detail: format!("keys of {family} are out of order"),
            });
        }
        file.rows.put(family, key, value);
        key.clone_into(&mut file.last_key);
        Ok(())
    }

    fn ingest(self: Box<Self>) -> Result<()> {
        for (family, TableFile { rows, first_key, last_key }) in self.files {
            self.versions.track_span(family, (&first_key, &next_key(&last_key)), || {
                self.store.write(rows, Durability::Synced);
                Ok(())
            })?;
        }
        Ok(())
    }
}
