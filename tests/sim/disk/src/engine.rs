//! A node's engine. It behaves like RocksDB with a write-ahead log, without compression.

use crate::store::Store;
use bytes::Bytes;
use rangedb_engine::{
    BulkLoader, DiskUsage, Durability, Engine, EngineError, Family, Keyring, Result, Snapshot,
    VERSION_BYTES, VerifyReport, VersionEntry, WriteBatch,
};
use rangedb_sim_tables::Tables;
use rangedb_sim_world::random;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) struct DiskEngine {
    store: Arc<Store<Tables>>,
    is_closed: AtomicBool,
}

impl DiskEngine {
    pub fn open(store: &Arc<Store<Tables>>) -> Arc<dyn Engine> {
        Arc::new(Self { store: Arc::clone(store), is_closed: AtomicBool::new(false) })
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
        if !batch.is_empty() || durability == Durability::Synced {
            store.write(batch.clone(), durability);
        }
        Ok(())
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        Arc::new(self.store.snapshot())
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.store.read(|tables| tables.get(family, key))
    }

    /// Half of the calls miss the cache, so that both paths of a read run.
    fn cached_version(&self, prefix: &[u8]) -> Option<Option<VersionEntry>> {
        if random::one_in(2) || self.get(Family::Lock, prefix).ok()?.is_some() {
            return None;
        }
        let newest = [prefix, &[0; VERSION_BYTES]].concat();
        self.store.read(|tables| tables.first_version(Family::Write, &newest)).ok()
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

    fn delete_span(&self, family: Family, start: &[u8], end: &[u8]) -> Result<()> {
        let mut deletion = WriteBatch::new();
        deletion.delete_span(family, start, end);
        self.write(&deletion, Durability::Buffered)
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
        Ok(Box::new(FileLoader { store: Arc::clone(self.writable()?), files: BTreeMap::new() }))
    }

    fn disk_usage(&self) -> DiskUsage {
        DiskUsage { file_bytes: self.store.read(Tables::size_bytes), ..DiskUsage::default() }
    }

    fn health(&self) -> Result<()> {
        Ok(())
    }

    fn full_disk_retries(&self) -> u64 {
        self.store.space_waits().retries
    }

    fn verify(&self) -> Result<VerifyReport> {
        let tables = self.store.snapshot();
        let rows = Family::ALL.into_iter().flat_map(|family| tables.rows_from(family, b""));
        Ok(VerifyReport { entries: rows.count() as u64, bytes: tables.size_bytes() })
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
    files: BTreeMap<Family, TableFile>,
}

#[derive(Default)]
struct TableFile {
    rows: WriteBatch,
    last_key: Vec<u8>,
}

impl BulkLoader for FileLoader {
    fn add(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        let file = self.files.entry(family).or_default();
        if file.rows.is_empty() {
            create_file(&self.store)?;
        } else if key <= file.last_key.as_slice() {
            return Err(EngineError::Invalid {
                detail: format!("keys of {family} are out of order"),
            });
        }
        file.rows.put(family, key, value);
        key.clone_into(&mut file.last_key);
        Ok(())
    }

    fn byte_size(&self) -> u64 {
        self.files.values().map(|file| file.rows.byte_size() as u64).sum()
    }

    fn ingest(self: Box<Self>) -> Result<()> {
        for file in self.files.into_values() {
            self.store.write(file.rows, Durability::Synced);
        }
        Ok(())
    }
}
