//! Metrics that are sampled periodically: those of the engine, and how far followers are behind.
//!
//! Owns: the sampling and these metrics. Must not know: how the values are computed.

use crate::settings::Settings;
use prometheus::{Counter, IntCounter, IntGauge, register_counter};
use prometheus::{IntGaugeVec, register_int_counter, register_int_gauge, register_int_gauge_vec};
use rangedb_engine::{Engine, EngineStats, MemorySpace};
use rangedb_multiraft::store::Store;
use rangedb_types::{DiskSpace, DiskState, RangeId};
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

/// Pause between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const ONCE: &str = "every metric has a unique name";

struct Metrics {
    stalled: Counter,
    stalling: IntGauge,
    pending_compaction: IntGauge,
    compactions: IntGauge,
    flushes: IntGauge,
    level0_files: IntGauge,
    memtable_bytes: IntGauge,
    memtables: IntGauge,
    block_cache: IntGauge,
    block_cache_hits: IntCounter,
    block_cache_misses: IntCounter,
    version_cache: IntGauge,
    iterator_moves: IntCounter,
    memory_data: IntGauge,
    memory_data_limit: IntGauge,
    memory_data_state: IntGauge,
    storage: IntGaugeVec,
    follower_lag: IntGauge,
    lagging_followers: IntGauge,
}

static METRICS: LazyLock<Metrics> = LazyLock::new(|| {
    let gauge = |name, help| register_int_gauge!(name, help).expect(ONCE);
    let counter = |name, help| register_int_counter!(name, help).expect(ONCE);
    Metrics {
        stalled: register_counter!(
            "rangedb_engine_stalled_seconds_total",
            "Time for which writes were stalled because flushes or compactions were behind"
        )
        .expect(ONCE),
        stalling: gauge(
            "rangedb_engine_stalling",
            "1 while writes are slowed down or stopped because flushes or compactions are behind",
        ),
        pending_compaction: gauge(
            "rangedb_engine_pending_compaction_bytes",
            "Bytes that compactions have to rewrite",
        ),
        compactions: gauge("rangedb_engine_running_compactions", "Compactions that run now"),
        flushes: gauge("rangedb_engine_running_flushes", "Flushes that run now"),
        level0_files: gauge(
            "rangedb_engine_level0_files",
            "Flushed files that are not compacted, of the column family that has most",
        ),
        memtable_bytes: gauge("rangedb_engine_memtable_bytes", "Bytes of writes in memtables"),
        memtables: gauge("rangedb_engine_memtables", "Number of memtables"),
        block_cache: gauge("rangedb_engine_block_cache_bytes", "Memory that the block cache uses"),
        block_cache_hits: counter(
            "rangedb_engine_block_cache_hits_total",
            "Blocks that were found in the cache",
        ),
        block_cache_misses: counter(
            "rangedb_engine_block_cache_misses_total",
            "Blocks that were read from files",
        ),
        version_cache: gauge(
            "rangedb_engine_version_cache_bytes",
            "Memory of the cached newest versions of keys",
        ),
        iterator_moves: counter(
            "rangedb_engine_iterator_moves_total",
            "Seeks and steps of iterators: the records that reads and background work have visited",
        ),
        memory_data: gauge("rangedb_engine_memory_data_bytes", "Data of the memory engine"),
        memory_data_limit: gauge(
            "rangedb_engine_memory_data_limit_bytes",
            "The setting memory_data; 0 with other engines",
        ),
        memory_data_state: gauge(
            "rangedb_engine_memory_data_state",
            "How full the memory engine is, as the state of a disk: 0 normal to 4 critical",
        ),
        storage: register_int_gauge_vec!(
            "rangedb_node_storage_info",
            "Always 1; the labels say how the node stores its data",
            &["engine", "tier", "sync", "encrypted"]
        )
        .expect(ONCE),
        follower_lag: gauge(
            "rangedb_raft_follower_lag_entries",
            "Log entries that the slowest follower lacks, of all ranges that this node leads",
        ),
        lagging_followers: gauge(
            "rangedb_raft_lagging_followers",
            "Followers that have not caught up, of all ranges that this node leads",
        ),
    }
});

/// Shows the settings that decide how the node stores its data.
pub(super) fn show_storage(settings: &Settings, store: &Store) {
    let sync = if store.sync_interval().is_some() { "interval" } else { "always" };
    let encrypted = if settings.encryption.is_on() { "true" } else { "false" };
    let labels = [settings.engine.as_str(), settings.tier.label(), sync, encrypted];
    METRICS.storage.with_label_values(&labels).set(1);
}

/// Updates the metrics until cancelled.
pub(super) async fn sample(store: Store, engine: Arc<dyn Engine>, stop: CancellationToken) {
    LazyLock::force(&METRICS);
    let mut ticks = interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut before = EngineStats::default();
    let (changes, mut lagging) = (store.replica_changes(), BTreeMap::new());
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }
        let engine = Arc::clone(&engine);
        match tokio::task::spawn_blocking(move || (engine.stats(), engine.disk_usage())).await {
            Ok((now, usage)) => {
                usage.memory.into_iter().for_each(update_memory);
                update_engine(&before, &now);
                before = now;
            }
            Err(error) => tracing::warn!(%error, "could not read the statistics of the engine"),
        }
        update_followers(&store, changes.take(), &mut lagging);
    }
}

/// Converts a size or a count to the type of a gauge.
fn gauge(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn update_engine(before: &EngineStats, now: &EngineStats) {
    let metrics = &*METRICS;
    metrics.stalled.inc_by(now.stalled.saturating_sub(before.stalled).as_secs_f64());
    metrics.stalling.set(now.is_stalling.into());
    metrics.pending_compaction.set(gauge(now.pending_compaction_bytes));
    metrics.compactions.set(gauge(now.running_compactions));
    metrics.flushes.set(gauge(now.running_flushes));
    metrics.level0_files.set(gauge(now.level0_files));
    metrics.memtable_bytes.set(gauge(now.memtable_bytes));
    metrics.memtables.set(gauge(now.memtables));
    metrics.block_cache.set(gauge(now.block_cache_bytes));
    metrics.version_cache.set(gauge(now.version_cache_bytes));
    let grown = |now: u64, before: u64| now.saturating_sub(before);
    metrics.block_cache_hits.inc_by(grown(now.block_cache_hits, before.block_cache_hits));
    metrics.block_cache_misses.inc_by(grown(now.block_cache_misses, before.block_cache_misses));
    metrics.iterator_moves.inc_by(grown(now.iterator_moves, before.iterator_moves));
}

fn update_memory(MemorySpace { size_bytes, used_bytes }: MemorySpace) {
    let space = DiskSpace { size_bytes, free_bytes: size_bytes.saturating_sub(used_bytes) };
    METRICS.memory_data.set(gauge(used_bytes));
    METRICS.memory_data_limit.set(gauge(size_bytes));
    METRICS.memory_data_state.set(DiskState::of(space) as i64);
}

/// `lagging` has the led ranges in which a follower is behind: the entries that it lacks, and the number of followers
/// that have not caught up.
fn update_followers(
    store: &Store,
    changed: Vec<RangeId>,
    lagging: &mut BTreeMap<RangeId, (u64, usize)>,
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
    METRICS.follower_lag.set(gauge(entries));
    METRICS.lagging_followers.set(gauge(lagging.values().map(|(_, count)| *count as u64).sum()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metric_names_are_complete() {
        let figures = EngineStats { stalled: Duration::from_millis(1500), ..Default::default() };
        let before = METRICS.stalled.get();
        update_engine(&EngineStats::default(), &figures);
        update_engine(&figures, &figures);
        assert!((METRICS.stalled.get() - before - 1.5).abs() < 1e-9, "it is counted once");
        let families = prometheus::gather();
        let mut names: Vec<_> = families.iter().map(|family| family.get_name()).collect();
        let wanted = ["rangedb_raft_follower_lag_entries", "rangedb_raft_lagging_followers"];
        assert!(wanted.iter().all(|name| names.contains(name)), "{names:?}");
        names.retain(|name| name.starts_with("rangedb_engine_"));
        let expected = [
            "rangedb_engine_block_cache_bytes",
            "rangedb_engine_block_cache_hits_total",
            "rangedb_engine_block_cache_misses_total",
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
            "rangedb_engine_stalled_seconds_total",
            "rangedb_engine_stalling",
            "rangedb_engine_version_cache_bytes",
        ];
        assert_eq!(names, expected);
    }
}
