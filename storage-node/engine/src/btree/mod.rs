//! The B+tree engine and the memory engine, on redb: see `docs/operate/storage.md`.
//!
//! Invariants: every write is one commit. A crash leaves the state of the last durable commit, which includes every
//! synced write. The memory engine differs only in its cache, which is filled at the start and holds every page.

mod bulk;
mod iter;
mod open;
mod samples;
mod snapshot;
mod space;
#[cfg(test)]
mod tests;
mod tree;
mod write;

pub(crate) use open::FILE;

use crate::{
    BulkLoader, DiskUsage, Durability, Engine, EngineDamage, EngineSettings, EngineStats, Family,
    MemorySpace, Result, Snapshot, WriteBatch,
};
use bulk::BTreeBulkLoader;
use bytes::Bytes;
use rangedb_encryption::Keyring;
use redb::{ReadableDatabase as _, TableDefinition};
use snapshot::BTreeSnapshot;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tree::Tree;

/// The type of all keys and values.
type Raw = &'static [u8];

/// The table of a family.
const fn table_of(family: Family) -> TableDefinition<'static, Raw, Raw> {
    TableDefinition::new(family.name())
}

/// An [`Engine`] on redb.
pub(crate) struct BTreeEngine {
    tree: Arc<Tree>,
    /// The memory for the pages of a memory engine.
    memory_bytes_max: Option<u64>,
    keyring: Option<Keyring>,
}

impl BTreeEngine {
    pub(crate) fn open(path: &Path, settings: &EngineSettings) -> Result<Self> {
        let tree = Arc::new(open::open(path, settings)?);
        Ok(Self { tree, memory_bytes_max: None, keyring: settings.keyring.clone() })
    }

    pub(crate) fn open_in_memory(path: &Path, settings: &EngineSettings) -> Result<Self> {
        let memory_bytes_max = Some(settings.block_cache_bytes);
        let engine = Self { memory_bytes_max, ..Self::open(path, settings)? };
        engine.view().load_pages()?;
        Ok(engine)
    }

    fn view(&self) -> BTreeSnapshot {
        BTreeSnapshot::new(Arc::clone(&self.tree))
    }

    fn cache_bytes(&self) -> u64 {
        space::memory_of_pages(self.tree.database.cache_stats().used_bytes() as u64)
    }
}

impl Engine for BTreeEngine {
    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        self.tree.write(batch, durability)
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        Arc::new(self.view())
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.view().get(family, key)
    }

    fn sync_wal(&self) -> Result<()> {
        self.tree.write(&WriteBatch::new(), Durability::Synced)
    }

    fn flush(&self) -> Result<()> {
        self.tree.flush()
    }

    fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64 {
        self.view().span_bytes(start, end)
    }

    fn compression_ratio(&self) -> f64 {
        1.0
    }

    fn keyring(&self) -> Option<&Keyring> {
        self.keyring.as_ref()
    }

    fn bulk_loader(&self, _dir: &Path) -> Result<Box<dyn BulkLoader>> {
        Ok(Box::new(BTreeBulkLoader::new(Arc::clone(&self.tree))))
    }

    fn disk_usage(&self) -> DiskUsage {
        // The file grows by doubling, and has holes where no page was written yet.
        let file = std::fs::metadata(self.tree.path.join(FILE));
        let file_bytes = file.map_or(0, |file| file.blocks() * 512);
        let footprint = self.tree.footprint();
        let memory = self.memory_bytes_max.map(|size_bytes| {
            // The data is larger than the cache if the engine was opened with less memory than before.
            let used_bytes = self.cache_bytes().max(space::memory_of_pages(footprint.bytes));
            MemorySpace { size_bytes, used_bytes }
        });
        let reusable_bytes = footprint.reusable_bytes(file_bytes);
        DiskUsage { file_bytes, log_bytes: 0, reusable_bytes, memory }
    }

    fn stats(&self) -> EngineStats {
        let cache = self.tree.database.cache_stats();
        EngineStats {
            block_cache_bytes: self.cache_bytes(),
            block_cache_hits: cache.read_hits(),
            block_cache_misses: cache.read_misses(),
            iterator_moves: self.tree.iterator_moves.load(Ordering::Relaxed),
            ..EngineStats::default()
        }
    }

    fn full_disk_retries(&self) -> u64 {
        self.tree.status.full_disk_retries()
    }

    fn damage(&self) -> EngineDamage {
        self.tree.damage()
    }

    fn close(&self) -> Result<()> {
        self.tree.close()
    }
}
