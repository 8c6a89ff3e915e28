//! The engine as the node uses it, so that a slice cannot stay clean when a version is written into it.

use super::CleanSlices;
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

/// An engine that reports its writes to [`CleanSlices`]: those of log entries, of snapshots and of recoveries alike.
pub struct TrackedEngine {
    inner: Arc<dyn Engine>,
    clean: Arc<CleanSlices>,
}

impl TrackedEngine {
    /// `inner` must not be written in another way from now on.
    pub fn new(inner: Arc<dyn Engine>, clean: Arc<CleanSlices>) -> Self {
        Self { inner, clean }
    }
}

// The default of a method would hide what the inner engine does.
#[deny(clippy::missing_trait_methods)]
impl Engine for TrackedEngine {
    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        let written = self.inner.write(batch, durability);
        self.clean.record_write(batch);
        written
    }

    fn bulk_loader(&self, dir: &Path) -> Result<Box<dyn BulkLoader>> {
        let inner = self.inner.bulk_loader(dir)?;
        Ok(Box::new(TrackedLoader { inner, clean: Arc::clone(&self.clean), versions: None }))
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

/// Keys that the engine stores before `ingest` need no report: a load that does not get that far is repeated.
struct TrackedLoader {
    inner: Box<dyn BulkLoader>,
    clean: Arc<CleanSlices>,
    /// Around the keys of the write family so far.
    versions: Option<SpanBounds>,
}

impl BulkLoader for TrackedLoader {
    fn add(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        if family == Family::Write {
            let first = || SpanBounds { lower: key.to_vec(), upper: Vec::new() };
            let upper = &mut self.versions.get_or_insert_with(first).upper;
            key.clone_into(upper);
            upper.push(0);
        }
        self.inner.add(family, key, value)
    }

    fn ingest(self: Box<Self>) -> Result<()> {
        let Self { inner, clean, versions } = *self;
        let ingested = inner.ingest();
        if let Some(loaded) = versions {
            clean.record_load(&loaded.lower, &loaded.upper);
        }
        ingested
    }
}
