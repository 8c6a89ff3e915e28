//! Metrics that are sampled periodically: those of the engine, and how far followers are behind.

use crate::settings::Settings;
use rangedb_engine::{Engine, EngineStats, MemorySpace};
use rangedb_host::{Periodic, blocking};
use rangedb_multiraft::store::{ReplicaChanges, Store};
use rangedb_types::{DiskSpace, DiskState, RangeId};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Pause between two samples of [`MetricSampler`].
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

rangedb_types::metrics! {
    static STALLED: Counter("rangedb_engine_stalled_seconds_total"),
        "Time for which writes were stalled because flushes or compactions were behind";
    static STALLING: IntGauge("rangedb_engine_stalling"),
        "1 while writes are slowed down or stopped because flushes or compactions are behind";
    static PENDING_COMPACTION: IntGauge("rangedb_engine_pending_compaction_bytes"),
        "Bytes that compactions have to rewrite";
    static COMPACTIONS: IntGauge("rangedb_engine_running_compactions"),
        "Compactions that run now";
    static FLUSHES: IntGauge("rangedb_engine_running_flushes"),
        "Flushes that run now";
    static LEVEL0_FILES: IntGauge("rangedb_engine_level0_files"),
        "Flushed files that are not compacted, of the column family that has most";
    static MEMTABLE_BYTES: IntGauge("rangedb_engine_memtable_bytes"),
        "Bytes of writes in memtables";
    static MEMTABLES: IntGauge("rangedb_engine_memtables"),
        "Number of memtables";
    static BLOCK_CACHE: IntGauge("rangedb_engine_block_cache_bytes"),
        "Memory that the block cache uses";
    static BLOCK_CACHE_HITS: IntCounter("rangedb_engine_block_cache_hits_total"),
        "Blocks that were found in the cache";
    static BLOCK_CACHE_MISSES: IntCounter("rangedb_engine_block_cache_misses_total"),
        "Blocks that were read from files";
    static VERSION_CACHE: IntGauge("rangedb_engine_version_cache_bytes"),
        "Memory of the cached newest versions of keys";
    static INGESTED_RUNS: IntCounter("rangedb_engine_ingested_run_bytes_total"),
        "Keys and values of sorted runs that were written as table files, past the write buffers";
    static ITERATOR_MOVES: IntCounter("rangedb_engine_iterator_moves_total"),
        "Seeks and steps of iterators: the records that reads and background work have visited";
    static SAMPLES: IntCounter("rangedb_engine_samples_total"),
        "Samples of the engine's statistics; its other counters advance only with these";
    static MEMORY_DATA: IntGauge("rangedb_engine_memory_data_bytes"),
        "Data of the memory engine";
    static MEMORY_DATA_LIMIT: IntGauge("rangedb_engine_memory_data_limit_bytes"),
        "The setting memory_data; 0 with other engines";
    static MEMORY_DATA_STATE: IntGauge("rangedb_engine_memory_data_state"),
        "How full the memory engine is, as the state of a disk: 0 normal to 4 critical";
    static STORAGE: IntGaugeVec("rangedb_node_storage_info", &["engine", "tier", "sync", "encrypted"]),
        "Always 1; the labels say how the node stores its data";
    static FOLLOWER_LAG: IntGauge("rangedb_raft_follower_lag_entries"),
        "Log entries that the slowest follower lacks, of all ranges that this node leads";
    static LAGGING_FOLLOWERS: IntGauge("rangedb_raft_lagging_followers"),
        "Followers that have not caught up, of all ranges that this node leads";
}

/// Shows the settings that decide how the node stores its data.
pub fn show_storage(settings: &Settings, store: &Store) {
    let sync = if store.sync_interval().is_some() { "interval" } else { "always" };
    let encrypted = if settings.encryption.is_on() { "true" } else { "false" };
    let labels = [settings.engine.as_str(), settings.tier.label(), sync, encrypted];
    STORAGE.with_label_values(&labels).set(1);
}

pub struct MetricSampler {
    store: Store,
    engine: Arc<dyn Engine>,
    changes: ReplicaChanges,
    lagging: HashMap<RangeId, (u64, usize)>,
}

impl MetricSampler {
    pub fn new(store: Store, engine: Arc<dyn Engine>) -> Self {
        register();
        let changes = store.replica_changes();
        Self { store, engine, changes, lagging: HashMap::new() }
    }
}

impl Periodic for MetricSampler {
    async fn round(&mut self) {
        update_followers(&self.store, self.changes.take(), &mut self.lagging);
        let engine = Arc::clone(&self.engine);
        let usage = blocking(move || engine.disk_usage()).await;
        usage.memory.into_iter().for_each(update_memory);
    }
}

/// Shows the samples of the engine that the write backlog takes several times a second.
pub fn engine_observer() -> impl FnMut(EngineStats) + Send {
    let mut before = EngineStats::default();
    move |now: EngineStats| update_engine(&std::mem::replace(&mut before, now), &now)
}

/// Converts a size or a count to the type of a gauge.
fn gauge(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn update_engine(before: &EngineStats, now: &EngineStats) {
    STALLED.inc_by(now.stalled.saturating_sub(before.stalled).as_secs_f64());
    STALLING.set(now.is_stalling.into());
    PENDING_COMPACTION.set(gauge(now.pending_compaction_bytes));
    COMPACTIONS.set(gauge(now.running_compactions));
    FLUSHES.set(gauge(now.running_flushes));
    LEVEL0_FILES.set(gauge(now.level0_files));
    MEMTABLE_BYTES.set(gauge(now.memtable_bytes));
    MEMTABLES.set(gauge(now.memtables));
    BLOCK_CACHE.set(gauge(now.block_cache_bytes));
    VERSION_CACHE.set(gauge(now.version_cache_bytes));
    let grown = |now: u64, before: u64| now.saturating_sub(before);
    BLOCK_CACHE_HITS.inc_by(grown(now.block_cache_hits, before.block_cache_hits));
    BLOCK_CACHE_MISSES.inc_by(grown(now.block_cache_misses, before.block_cache_misses));
    INGESTED_RUNS.inc_by(grown(now.ingested_run_bytes, before.ingested_run_bytes));
    ITERATOR_MOVES.inc_by(grown(now.iterator_moves, before.iterator_moves));
    SAMPLES.inc();
}

fn update_memory(MemorySpace { size_bytes, used_bytes }: MemorySpace) {
    let space = DiskSpace { size_bytes, free_bytes: size_bytes.saturating_sub(used_bytes) };
    MEMORY_DATA.set(gauge(used_bytes));
    MEMORY_DATA_LIMIT.set(gauge(size_bytes));
    MEMORY_DATA_STATE.set(DiskState::of(space) as i64);
}

/// `lagging` has the led ranges in which a follower is behind: the entries that it lacks, and the number of followers
/// that have not caught up.
fn update_followers(
    store: &Store,
    changed: Vec<RangeId>,
    lagging: &mut HashMap<RangeId, (u64, usize)>,
) {
    for range_id in changed {
        let led = store.replica(range_id).filter(|replica| replica.is_leader());
        let lag = led.map(|replica| {
            let status = replica.status();
            // `caught_up` does not include the leader itself.
            let count = status.descriptor.replicas.len().saturating_sub(status.caught_up.len() + 1);
            (replica.follower_lag(), count)
        });
        match lag.filter(|lag| *lag != (0, 0)) {
            Some(lag) => lagging.insert(range_id, lag),
            None => lagging.remove(&range_id),
        };
    }
    let entries = lagging.values().map(|(entries, _)| *entries).max().unwrap_or_default();
    FOLLOWER_LAG.set(gauge(entries));
    LAGGING_FOLLOWERS.set(gauge(lagging.values().map(|(_, count)| *count as u64).sum()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metric_names_are_complete() {
        register();
        let figures = EngineStats { stalled: Duration::from_millis(1500), ..Default::default() };
        let before = STALLED.get();
        let mut observe = engine_observer();
        observe(figures);
        observe(figures);
        assert!((STALLED.get() - before - 1.5).abs() < 1e-9, "it is counted once");
        let families = prometheus::gather();
        let mut names: Vec<_> = families.iter().map(|family| family.get_name()).collect();
        let wanted = ["rangedb_raft_follower_lag_entries", "rangedb_raft_lagging_followers"];
        assert!(wanted.iter().all(|name| names.contains(name)), "{names:?}");
        names.retain(|name| name.starts_with("rangedb_engine_"));
        let expected = [
            "rangedb_engine_block_cache_bytes",
            "rangedb_engine_block_cache_hits_total",
            "rangedb_engine_block_cache_misses_total",
            "rangedb_engine_ingested_run_bytes_total",
            "rangedb_engine_iterator_moves_total",
            "rangedb_engine_level0_files",
            "rangedb_engine_memory_data_bytes",
            "rangedb_engine_memory_data_limit_bytes",
            "rangedb_engine_memory_data_state",
            "rangedb_engine_memtable_bytes",
            "rangedb_engine_memtables",
            "rangedb_engine_pending_compaction_bytes",
            "rangedb_engine_running_compactions",
            "rangedb_engine_running_flushes",
            "rangedb_engine_samples_total",
            "rangedb_engine_stalled_seconds_total",
            "rangedb_engine_stalling",
            "rangedb_engine_version_cache_bytes",
        ];
        assert_eq!(names, expected);
    }
}
