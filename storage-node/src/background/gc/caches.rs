//! Garbage collection of key spaces with eviction, which replace their contents quickly and need little history.
//!
//! Owns: their retention, and the compactions that free the disk space of removed versions. Must not know: what a pass
//! does. Invariants: versions that a hold protects are kept; at most one range is compacted at a time, and the next one
//! after a pause that is as long as the compaction was.

use super::GarbageCollector;
use super::pass::PassResult;
use crate::execution::TimestampSource;
use futures::{StreamExt as _, stream};
use rangedb_multiraft::store::ReplicaHandle;
use rangedb_types::{RangeId, Timestamp};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

/// How long replaced and evicted versions are kept.
const RETENTION: Duration = Duration::from_secs(15);
/// How often ranges are visited.
const INTERVAL: Duration = Duration::from_secs(2);
/// Ranges that are collected at the same time.
const PASSES_MAX: usize = 4;
/// A range is compacted if its files have at least this many bytes more than its keys and values, and at least half as
/// much again.
const WASTE_BYTES_MIN: u64 = 4 << 20;

/// Collects the garbage of caches on one node.
pub struct CacheCollector {
    pub collector: GarbageCollector,
    pub timestamps: Arc<dyn TimestampSource>,
}

impl CacheCollector {
    /// Runs until it is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        let compact = self.compact_all();
        let collect = self.collect_all();
        tokio::select! {
            () = stop.cancelled() => {}
            () = compact => {}
            () = collect => {}
        }
    }

    /// Removes old versions, in turns.
    async fn collect_all(&self) {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The applied index of each range after a pass that left nothing for later ones.
        let mut finished: HashMap<RangeId, u64> = HashMap::new();
        loop {
            ticks.tick().await;
            let mut ranges = self.ranges();
            finished.retain(|range_id, _| ranges.contains_key(range_id));
            ranges
                .retain(|range_id, handle| finished.get(range_id) != Some(&handle.applied_index()));
            if ranges.is_empty() {
                continue;
            }
            let Some(response) = self.collector.safe_point().await else { continue };
            let ended_until = Timestamp(response.version);
            let kept_from = before(self.timestamps.latest_seen(), RETENTION);
            // Versions below `version` may be removed in any range.
            let safe_point = kept_from.min(Timestamp(response.unheld_version)).max(ended_until);
            let passes = stream::iter(ranges.into_values())
                .map(|handle| self.collect(handle, safe_point, ended_until));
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
        let state = self.collector.states.get_or_create(range_id, handle.replica_id());
        let pass = self.collector.pass(&handle, &state, leadership, safe_point, ended_until);
        match pass.await {
            Ok(PassResult { has_more_later }) => {
                (range_id, (!has_more_later).then(|| handle.applied_index()))
            }
            Err(error) => {
                tracing::debug!(%range_id, %error, "a garbage collection pass was aborted");
                (range_id, None)
            }
        }
    }

    /// Compacts the ranges with the most removed versions in their files, also those that other nodes lead.
    async fn compact_all(&self) {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let ranges = self.ranges();
            if ranges.is_empty() {
                continue;
            }
            let engine = Arc::clone(&self.collector.engine);
            let begun = Instant::now();
            let compact = move || {
                let sizes = ranges.into_values().filter_map(|handle| {
                    let bounds = rangedb_mvcc::bounds(&handle.descriptor().span);
                    let disk_bytes = engine.approximate_size(&bounds.lower, &bounds.upper);
                    let waste_bytes = wasted_bytes(disk_bytes, handle.size_bytes()?)?;
                    Some((waste_bytes, bounds))
                });
                match sizes.max_by_key(|(waste_bytes, _)| *waste_bytes) {
                    Some((_, bounds)) => engine.compact(&bounds.lower, &bounds.upper),
                    None => Ok(()),
                }
            };
            if let Ok(Err(error)) = tokio::task::spawn_blocking(compact).await {
                tracing::debug!(%error, "could not compact a range");
            }
            tokio::time::sleep(begun.elapsed()).await;
        }
    }

    /// The replicas of this node whose ranges lie in key spaces with eviction.
    fn ranges(&self) -> BTreeMap<RangeId, Arc<ReplicaHandle>> {
        let store = &self.collector.store;
        let mut keyspaces = self.collector.states.keyspaces.all();
        keyspaces.retain(|keyspace| keyspace.is_cache());
        let inside = keyspaces.iter().flat_map(|keyspace| {
            let ranges = store.overlapping(&keyspace.span).into_iter();
            ranges.filter(move |range| keyspace.span.covers(&range.span))
        });
        inside.filter_map(|range| Some((range.range_id, store.replica(range.range_id)?))).collect()
    }
}

fn before(now: Timestamp, retention: Duration) -> Timestamp {
    let retention_ms = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
    Timestamp::new(now.physical_ms().saturating_sub(retention_ms), 0)
}

/// How many bytes a compaction may free; `None` if it is not worth it. The files are compressed, so there may be more.
fn wasted_bytes(disk_bytes: u64, size_bytes: u64) -> Option<u64> {
    let waste_bytes = disk_bytes.checked_sub(size_bytes)?;
    (waste_bytes >= WASTE_BYTES_MIN.max(size_bytes / 2)).then_some(waste_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ranges_with_much_waste_are_compacted() {
        const MIB: u64 = 1 << 20;
        assert_eq!(wasted_bytes(10 * MIB, 20 * MIB), None, "compressed");
        assert_eq!(wasted_bytes(3 * MIB, 0), None);
        assert_eq!(wasted_bytes(5 * MIB, 0), Some(5 * MIB));
        assert_eq!(wasted_bytes(140 * MIB, 100 * MIB), None);
        assert_eq!(wasted_bytes(160 * MIB, 100 * MIB), Some(60 * MIB));
    }

    #[test]
    fn versions_are_kept_for_the_retention() {
        let now = Timestamp::new(25_000, 3);
        assert_eq!(before(now, RETENTION), Timestamp::new(10_000, 0));
        assert_eq!(before(Timestamp::new(5, 0), RETENTION), Timestamp::ZERO);
    }
}
