//! Garbage collection of key spaces with eviction, which replace their contents quickly and need little history.
//!
//! Invariants: versions that a hold or a history protects are kept; at most one range is compacted at a time.

use super::cache_space::{CacheSpace, NodeSpace, RETENTION, SpacePressure};
use super::pass::Pass;
use super::{Collecting, GarbageCollector, Policy, Visit, limit_by_prefixes};
use crate::execution::keyspaces::{Keyspace, metrics};
use parking_lot::Mutex;
use rangedb_engine::DiskUsage;
use rangedb_host::{Tasks, blocking};
use rangedb_multiraft::store::ReplicaHandle;
use rangedb_proto::internal::v1::SafePointResponse;
use rangedb_raft_log::RaftLogSettings;
use rangedb_types::{RangeId, Timestamp};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between two passes over a range, and while its retention is shortened.
const PASS_PAUSE: Duration = Duration::from_secs(2);
const SHORT_PASS_PAUSE: Duration = Duration::from_millis(500);
/// The pause between two measurements.
const MEASUREMENT_PAUSE: Duration = Duration::from_millis(250);

/// A replica of this node whose range lies in a cache.
#[derive(Clone)]
pub(super) struct CacheReplica {
    handle: Arc<ReplicaHandle>,
    file_bytes: u64,
    newest_version: Timestamp,
    /// Of the whole cache.
    space: CacheSpace,
}

/// The disk space of the caches, as it was measured last.
struct CacheDisk {
    collector: GarbageCollector,
    raft_log_bytes: u64,
    replicas: Mutex<Vec<CacheReplica>>,
    /// A hold keeps more versions than the retention does, so waiting would free no space.
    is_held: AtomicBool,
}

pub(super) struct CachePolicy {
    disk: Arc<CacheDisk>,
    /// The replicas of the next round.
    due: Vec<CacheReplica>,
    /// The applied index of each range after a pass that left nothing for later ones.
    finished: HashMap<RangeId, u64>,
}

impl CachePolicy {
    /// Starts the measurements on which the policy depends, and the flushes and compactions.
    pub(super) fn start(
        collector: &GarbageCollector,
        raft_log: &RaftLogSettings,
        tasks: &Tasks,
    ) -> Self {
        let disk = Arc::new(CacheDisk {
            collector: collector.clone(),
            raft_log_bytes: raft_log.recycled_bytes(),
            replicas: Mutex::default(),
            is_held: AtomicBool::new(false),
        });
        let measured = Arc::clone(&disk);
        tasks.every(MEASUREMENT_PAUSE, move || Arc::clone(&measured).measure_all());
        tasks.run(Arc::clone(&disk).limit_engine());
        tasks.run(Arc::clone(&disk).compact_all());
        Self { disk, due: Vec::new(), finished: HashMap::new() }
    }
}

impl Policy for CachePolicy {
    const IS_FOR_CACHES: bool = true;
    const PASSES_MAX: usize = 4;
    /// With the oracle's time at the beginning of the round.
    type Due = (CacheReplica, Timestamp);
    /// The range's entry in `finished`.
    type Record = Option<u64>;

    async fn await_round(&mut self) {
        let Self { disk, due, finished } = self;
        // Left over if the last round got no safe point.
        due.clear();
        while due.is_empty() {
            let is_urgent = disk.replicas.lock().iter().any(|it| it.space.retention() < RETENTION);
            sleep(if is_urgent { SHORT_PASS_PAUSE } else { PASS_PAUSE }).await;
            due.clone_from(&disk.replicas.lock());
            finished.retain(|range_id, _| disk.collector.store.replica(*range_id).is_some());
            due.retain(|it| {
                finished.get(&it.handle.range_id()) != Some(&it.handle.applied_index())
            });
        }
    }

    fn due_ranges(&mut self, response: &SafePointResponse) -> Vec<Self::Due> {
        let now = self.disk.collector.timestamps.latest_seen();
        let is_held = Timestamp(response.unheld_version) < before(now, RETENTION);
        self.disk.is_held.store(is_held, Ordering::Relaxed);
        self.due.drain(..).map(|replica| (replica, now)).collect()
    }

    fn begin_visit(
        &mut self,
        (replica, now): Self::Due,
        response: &SafePointResponse,
    ) -> Option<Visit<Option<u64>>> {
        let CacheReplica { handle, space, newest_version, .. } = replica;
        // Watches of a quiet range stay at its newest version for longer than a shortened retention.
        let shortened = before(now, space.retention()).min(newest_version);
        let unheld = shortened.max(before(now, RETENTION)).min(Timestamp(response.unheld_version));
        // Versions below the cluster's safe point may be removed in any range.
        let wanted = unheld.max(Timestamp(response.version));
        // The key space may be no cache any more.
        let span = handle.descriptor().span.clone();
        let safe_point = limit_by_prefixes(wanted, response, &span);
        Some(Visit { handle, safe_point, span, age: Some(now.since(safe_point)), record: None })
    }

    fn collect<'a>(pass: &'a Pass<'_>, finished: &'a mut Option<u64>) -> Collecting<'a> {
        Box::pin(async move {
            *finished = (!pass.run().await?.has_more_later).then(|| pass.handle.applied_index());
            Ok(())
        })
    }

    fn end_visit(&mut self, range_id: RangeId, finished: Option<u64>) {
        match finished {
            Some(applied_index) => self.finished.insert(range_id, applied_index),
            None => self.finished.remove(&range_id),
        };
    }
}

impl CacheDisk {
    /// Measures the caches, and makes writes wait for disk space.
    async fn measure_all(self: Arc<Self>) {
        let mut caches = self.collector.states.keyspaces.all();
        caches.retain(|keyspace| keyspace.is_cache());
        let mut replicas = Vec::new();
        if !caches.is_empty() {
            let (this, is_held) = (Arc::clone(&self), self.is_held.load(Ordering::Relaxed));
            let work = move || measure(&this.collector, &caches, this.raft_log_bytes, is_held);
            replicas = blocking(work).catch_panic().await.unwrap_or_default();
        }
        let file_bytes: u64 = replicas.iter().map(|replica| replica.file_bytes).sum();
        metrics::CACHE_DISK_BYTES.set(i64::try_from(file_bytes).unwrap_or(i64::MAX));
        *self.replicas.lock() = replicas;
    }

    /// Keeps the engine's log and its compactions as small as the caches need them.
    async fn limit_engine(self: Arc<Self>) {
        let mut is_limited = false;
        loop {
            sleep(MEASUREMENT_PAUSE).await;
            let replicas = self.replicas.lock().clone();
            let bytes_max = replicas.iter().map(|it| it.space.compaction_bytes_max()).min();
            let needs_flush = replicas.into_iter().any(|it| it.space.needs_flush());
            if bytes_max.is_none() && !is_limited {
                continue;
            }
            let engine = Arc::clone(&self.collector.engine);
            let limit = move || {
                engine.limit_compactions(bytes_max.unwrap_or(u64::MAX))?;
                if needs_flush { engine.flush() } else { Ok(()) }
            };
            is_limited = bytes_max.is_some();
            if let Ok(Err(error)) = blocking(limit).catch_panic().await {
                tracing::debug!(%error, "could not limit the disk space of the engine");
                is_limited = true;
            }
        }
    }

    /// Compacts the ranges with the most removed versions in their files, also those that other nodes lead.
    async fn compact_all(self: Arc<Self>) {
        let mut rested_at = Instant::now();
        let mut turn = 0;
        loop {
            // Long enough for a measurement that shows the last compaction.
            sleep(MEASUREMENT_PAUSE * 2).await;
            let is_held = self.is_held.load(Ordering::Relaxed);
            let mut replicas = self.replicas.lock().clone();
            let is_rested = Instant::now() >= rested_at;
            replicas.retain(|it| is_rested || it.space.pressure() > SpacePressure::Normal);
            let chosen = most_wasteful(&replicas)
                .or_else(|| next_full(&replicas, turn).filter(|_| is_rested && !is_held));
            let Some(replica) = chosen else { continue };
            let bounds = rangedb_mvcc::bounds(&replica.handle.descriptor().span);
            let (engine, begun) = (Arc::clone(&self.collector.engine), Instant::now());
            let compact = move || engine.compact(&bounds.lower, &bounds.upper);
            if let Ok(Err(error)) = blocking(compact).catch_panic().await {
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
        let (mut sizes, mut file_bytes, mut version_bytes) = (Vec::new(), 0, 0);
        for range in store.overlapping(&cache.span) {
            if cache.span.covers(&range.span)
                && let Some(handle) = store.replica(range.range_id)
            {
                let bounds = rangedb_mvcc::bounds(&range.span);
                let bytes = engine.approximate_size(&bounds.lower, &bounds.upper);
                file_bytes += bytes;
                version_bytes += handle.size_bytes().unwrap_or(0);
                sizes.push((handle, bytes));
            }
        }
        let space = CacheSpace {
            bytes_max: cache.rule.bytes_max,
            file_bytes,
            entry_bytes: cache.mean_entry_bytes().unwrap_or(f64::INFINITY),
            node,
            version_bytes,
        };
        cache.limit_write_rate(
            (!is_held).then(|| space.write_rate_max()),
            space.pressure() == SpacePressure::Full,
        );
        for (handle, file_bytes) in sizes {
            let newest_version = handle.largest_commit();
            replicas.push(CacheReplica { handle, file_bytes, newest_version, space });
        }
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
