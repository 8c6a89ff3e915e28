//! The engine as the rest of the node uses it, so that no version can be written without its entries.

use crate::indexes::Indexes;
use bytes::Bytes;
use delegate::delegate;
use rangedb_engine::{
    BulkLoader, DiskUsage, Durability, Engine, EngineDamage, EngineStats, Family, Keyring, Result,
    Snapshot, VersionEntry, WriteBatch,
};
use rangedb_mvcc::SpanBounds;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// An engine that maintains the indexes. A batch gets the entries of its versions. A bulk load removes the builds of its
/// keys.
#[derive(Clone)]
pub struct IndexedEngine {
    inner: Arc<dyn Engine>,
    indexes: Arc<Indexes>,
}

impl IndexedEngine {
    /// `indexes` were loaded from this engine, which must not be written in another way from now on.
    pub fn new(inner: Arc<dyn Engine>, indexes: Arc<Indexes>) -> Self {
        Self { inner, indexes }
    }
}

// The default of a method would hide what the inner engine does.
#[deny(clippy::missing_trait_methods)]
impl Engine for IndexedEngine {
    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        self.indexes.write(&*self.inner, batch, durability)
    }

    fn bulk_loader(&self, dir: &Path) -> Result<Box<dyn BulkLoader>> {
        let inner = self.inner.bulk_loader(dir)?;
        Ok(Box::new(IndexedLoader { inner, engine: self.clone(), versions: None }))
    }

    delegate! {
        to self.inner {
            fn snapshot(&self) -> Arc<dyn Snapshot>;
            fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>>;
            fn cached_version(&self, prefix: &[u8]) -> Option<Option<VersionEntry>>;
            fn cache_versions(&self, start: &[u8], end: &[u8], keys: usize) -> Result<()>;
            fn sync_wal(&self) -> Result<()>;
            fn flush(&self) -> Result<()>;
            fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64;
            fn compression_ratio(&self) -> f64;
            fn compact(&self, start: &[u8], end: &[u8]) -> Result<()>;
            fn compact_family(&self, family: Family, start: &[u8], end: &[u8]) -> Result<()>;
            fn keyring(&self) -> Option<&Keyring>;
            fn limit_compactions(&self, bytes: u64) -> Result<()>;
            fn pace_background_work(&self, each_second: Option<Duration>);
            fn record_sync_time(&self, time: Duration);
            fn compaction_bytes(&self) -> u64;
            fn disk_usage(&self) -> DiskUsage;
            fn stats(&self) -> EngineStats;
            fn full_disk_retries(&self) -> u64;
            fn damage(&self) -> EngineDamage;
            fn close(&self) -> Result<()>;
        }
    }
}

/// The span of a bulk load has no readers before its end, and a load that fails is repeated. So it does no harm if the
/// engine stores keys before `ingest`.
struct IndexedLoader {
    inner: Box<dyn BulkLoader>,
    engine: IndexedEngine,
    /// Around the keys of the write family so far.
    versions: Option<SpanBounds>,
}

impl BulkLoader for IndexedLoader {
    fn add(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        self.inner.add(family, key, value)?;
        if family == Family::Write {
            let first = || SpanBounds { lower: key.to_vec(), upper: Vec::new() };
            let upper = &mut self.versions.get_or_insert_with(first).upper;
            key.clone_into(upper);
            upper.push(0);
        }
        Ok(())
    }

    fn ingest(self: Box<Self>) -> Result<()> {
        let Self { inner, engine, versions } = *self;
        match versions {
            Some(loaded) => engine.indexes.bulk_load(&*engine.inner, &loaded, || inner.ingest()),
            None => inner.ingest(),
        }
    }
}
