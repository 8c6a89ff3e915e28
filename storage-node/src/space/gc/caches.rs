//! Garbage collection of key spaces with eviction, which replace their contents quickly and need little history.
//!
//! Owns: the passes, flushes and compactions that free their disk space. Must not know: what a pass does, how much space is
//! too much (`cache_space`). Invariants: versions that a hold protects are kept; at most one range is compacted at a
//! time.

use super::cache_space::{CacheSpace, NodeSpace, RETENTION, SpacePressure};
use crate::execution::keyspaces::{Keyspace, metrics};
use crate::space::gc::{GarbageCollector, PassResult, let_watches_pass};
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use rangedb_engine::DiskUsage;
use rangedb_multiraft::store::ReplicaHandle;
use rangedb_raft_log::RaftLogSettings;
use rangedb_types::{RangeId, Timestamp};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// The pause between two passes over a range, and while its retention is shortened.
const PASS_PAUSE: Duration = Duration::from_secs(2);
const SHORT_PASS_PAUSE: Duration = Duration::from_millis(500);
/// The pause between two measurements.
const MEASUREMENT_PAUSE: Duration = Duration::from_millis(250);
/// Ranges that are collected at the same time.
const PASSES_MAX: usize = 4;

/// A replica of this node whose range lies in a cache.
#[derive(Clone)]
struct CacheReplica {
    handle: Arc<ReplicaHandle>,
    file_bytes: u64,
    newest_version: Timestamp,
    /// Of the whole cache.
    space: CacheSpace,
}

/// What the loops share.
#[derive(Default)]
struct CacheMeasurements {
    replicas: Mutex<Vec<CacheReplica>>,
    /// A hold keeps more versions than the retention does, so waiting would free no space.
    is_held: AtomicBool,
}

/// Collects the garbage of caches on one node.
pub struct CacheCollector {
    collector: GarbageCollector,
    raft_log_bytes: u64,
}

impl CacheCollector {
    #[must_use]
    pub const fn new(collector: GarbageCollector, raft_log: &RaftLogSettings) -> Self {
        Self { collector, raft_log_bytes: raft_log.recycled_bytes() }
    }

    /// Runs until it is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        let measured = CacheMeasurements::default();
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.measure_all(&measured) => {}
            () = self.limit_engine(&measured) => {}
            () = self.compact_all(&measured) => {}
            () = self.collect_all(&measured) => {}
        }
    }

    /// Measures the caches, and makes writes wait for disk space.
    async fn measure_all(&self, measured: &CacheMeasurements) {
        loop {
            let mut caches = self.collector.states.keyspaces.all();
            caches.retain(|keyspace| keyspace.is_cache());
            let mut replicas = Vec::new();
            if !caches.is_empty() {
                let (collector, is_held) =
                    (self.collector.clone(), measured.is_held.load(Ordering::Relaxed));
                let raft_log_bytes = self.raft_log_bytes;
                let measuring = tokio::task::spawn_blocking(move || {
                    measure(&collector, &caches, raft_log_bytes, is_held)
                });
                replicas = measuring.await.unwrap_or_default();
            }
            let file_bytes: u64 = replicas.iter().map(|replica| replica.file_bytes).sum();
            metrics::CACHE_DISK_BYTES.set(i64::try_from(file_bytes).unwrap_or(i64::MAX));
            *measured.replicas.lock() = replicas;
            sleep(MEASUREMENT_PAUSE).await;
        }
    }

    /// Keeps the engine's log and its compactions as small as the caches need them.
    async fn limit_engine(&self, measured: &CacheMeasurements) {
        let mut is_limited = false;
        loop {
            sleep(MEASUREMENT_PAUSE).await;
            let spaces: Vec<_> = measured.replicas.lock().iter().map(|it| it.space).collect();
            let bytes_max = spaces.iter().map(|space| space.compaction_bytes_max()).min();
            if bytes_max.is_none() && !is_limited {
                continue;
            }
            let engine = Arc::clone(&self.collector.engine);
            let limit = move || {
                engine.limit_compactions(bytes_max.unwrap_or(u64::MAX))?;
                if spaces.iter().any(|space| space.needs_flush()) { engine.flush() } else { Ok(()) }
            };
            is_limited = bytes_max.is_some();
            if let Ok(Err(error)) = tokio::task::spawn_blocking(limit).await {
                tracing::debug!(%error, "could not limit the disk space of the engine");
                is_limited = true;
            }
        }
    }

    /// Removes old versions, in turns.
    async fn collect_all(&self, measured: &CacheMeasurements) {
        // The applied index of each range after a pass that left nothing for later ones.
        let mut finished: HashMap<RangeId, u64> = HashMap::new();
        loop {
            let is_urgent =
                measured.replicas.lock().iter().any(|it| it.space.retention() < RETENTION);
            sleep(if is_urgent { SHORT_PASS_PAUSE } else { PASS_PAUSE }).await;
            let mut replicas = measured.replicas.lock().clone();
            finished.retain(|range_id, _| self.collector.store.replica(*range_id).is_some());
            replicas.retain(|it| {
                finished.get(&it.handle.range_id()) != Some(&it.handle.applied_index())
            });
            if replicas.is_empty() {
                continue;
            }
            let Some(response) = self.collector.safe_point().await else { continue };
            let (ended_until, unheld) =
                (Timestamp(response.version), Timestamp(response.unheld_version));
            let now = self.collector.timestamps.latest_seen();
            measured.is_held.store(unheld < before(now, RETENTION), Ordering::Relaxed);
            let passes = stream::iter(replicas).map(|replica| {
                // Watches of a quiet range stay at its newest version for longer than a shortened retention.
                let shortened = before(now, replica.space.retention()).min(replica.newest_version);
                // Versions below `ended_until` may be removed in any range.
                let safe_point = shortened.max(before(now, RETENTION)).min(unheld).max(ended_until);
                async move {
                    let_watches_pass(&self.collector.store, &replica.handle, now.since(safe_point))
                        .await;
                    self.collect(replica.handle, safe_point, ended_until).await
                }
            });
            let mut passes = std::pin::pin!(passes.buffer_unordered(PASSES_MAX));
            while let Some((range_id, applied_index)) = passes.next().await {
                match applied_index {
                    Some(applied_index) => finished.insert(range_id, applied_index),
                    None => finished.remove(&range_id),
                };
            }
        }
    }

    /// Collects one range. Returns its applied index if a later pass would find nothing more.
    async fn collect(
        &self,
        handle: Arc<ReplicaHandle>,
        safe_point: Timestamp,
        ended_until: Timestamp,
    ) -> (RangeId, Option<u64>) {
        let range_id = handle.range_id();
        let Some(leadership) = handle.leadership() else { return (range_id, None) };
        // Since the measurement, the rules may have changed, or the range may have merged with other keys.
        if self.collector.states.keyspaces.cache_around(&handle.descriptor().span).is_none() {
            return (range_id, None);
        }
        let state = self.collector.states.get_or_create(range_id, handle.replica_id());
        let pass = self.collector.pass(&handle, &state, leadership, safe_point, ended_until);
        match pass.await {
            Ok(PassResult { has_more_later, .. }) => {
                (range_id, (!has_more_later).then(|| handle.applied_index()))
            }
            Err(error) => {
                tracing::debug!(%range_id, %error, "a garbage collection pass was aborted");
                (range_id, None)
            }
        }
    }

    /// Compacts the ranges with the most removed versions in their files, also those that other nodes lead.
    async fn compact_all(&self, measured: &CacheMeasurements) {
        let mut rested_at = Instant::now();
        let mut turn = 0;
        loop {
            // Long enough for a measurement that shows the last compaction.
            sleep(MEASUREMENT_PAUSE * 2).await;
            let is_held = measured.is_held.load(Ordering::Relaxed);
            let mut replicas = measured.replicas.lock().clone();
            let is_rested = Instant::now() >= rested_at;
            replicas.retain(|it| is_rested || it.space.pressure() > SpacePressure::Normal);
            let chosen = most_wasteful(&replicas)
                .or_else(|| next_full(&replicas, turn).filter(|_| is_rested && !is_held));
            let Some(replica) = chosen else { continue };
            let bounds = rangedb_mvcc::bounds(&replica.handle.descriptor().span);
            let (engine, begun) = (Arc::clone(&self.collector.engine), Instant::now());
            let compact = move || engine.compact(&bounds.lower, &bounds.upper);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(compact).await {
                tracing::debug!(%error, "could not compact a range");
            }
            turn += 1;
            rested_at = Instant::now() + begun.elapsed().max(PASS_PAUSE);
        }
    }
}

/// Returns the replicas of the caches, and limits their write rates. Blocks.
fn measure(
    collector: &GarbageCollector,
    caches: &[Arc<Keyspace>],
    raft_log_bytes: u64,
    is_held: bool,
) -> Vec<CacheReplica> {
    let GarbageCollector { store, engine, .. } = collector;
    let DiskUsage { file_bytes, log_bytes, reusable_bytes, .. } = engine.disk_usage();
    let file_bytes = file_bytes - reusable_bytes;
    let compaction_bytes = engine.compaction_bytes();
    let node = NodeSpace { file_bytes, log_bytes, compaction_bytes, raft_log_bytes };
    let mut replicas = Vec::new();
    for cache in caches {
        let ranges = store
            .overlapping(&cache.span)
            .into_iter()
            .filter(|range| cache.span.covers(&range.span));
        let sizes: Vec<_> = ranges
            .filter_map(|range| {
                let bounds = rangedb_mvcc::bounds(&range.span);
                Some((
                    store.replica(range.range_id)?,
                    engine.approximate_size(&bounds.lower, &bounds.upper),
                ))
            })
            .collect();
        let space = CacheSpace {
            bytes_max: cache.rule.bytes_max,
            file_bytes: sizes.iter().map(|(_, file_bytes)| file_bytes).sum(),
            entry_bytes: cache.mean_entry_bytes().unwrap_or(f64::INFINITY),
            node,
            version_bytes: sizes.iter().filter_map(|(handle, _)| handle.size_bytes()).sum(),
        };
        cache.limit_write_rate(
            (!is_held).then(|| space.write_rate_max()),
            space.pressure() == SpacePressure::Full,
        );
        replicas.extend(sizes.into_iter().map(|(handle, file_bytes)| CacheReplica {
            newest_version: handle.largest_commit(),
            handle,
            file_bytes,
            space,
        }));
    }
    replicas
}

fn most_wasteful(replicas: &[CacheReplica]) -> Option<&CacheReplica> {
    let ranked = replicas.iter().filter_map(|it| {
        let pressure = it.space.pressure();
        Some(((pressure, pressure.wasted_bytes(it.file_bytes, it.handle.size_bytes()?)?), it))
    });
    ranked.max_by_key(|(rank, _)| *rank).map(|(_, replica)| replica)
}

/// The replicas of full caches, in turns. The size of a range is an estimate, which can hide its waste.
fn next_full(replicas: &[CacheReplica], turn: usize) -> Option<&CacheReplica> {
    let mut full = replicas.iter().filter(|it| it.space.pressure() == SpacePressure::Full);
    full.nth(turn.checked_rem(full.clone().count())?)
}

fn before(now: Timestamp, retention: Duration) -> Timestamp {
    let retention_ms = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
    Timestamp::new(now.physical_ms().saturating_sub(retention_ms), 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_kept_for_the_retention() {
        let now = Timestamp::new(25_000, 3);
        assert_eq!(before(now, RETENTION), Timestamp::new(10_000, 0));
        assert_eq!(before(Timestamp::new(5, 0), RETENTION), Timestamp::ZERO);
    }
}
