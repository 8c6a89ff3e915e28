//! Keeps key spaces below their byte limits, in the ranges that this node leads.
//!
//! Invariants:
//!
//! * Nothing is evicted while the node stays within its allowance.
//! * Keys are removed by writes of the leader, which watches see.
//! * The node confirms new allowances to placement only after a measurement that began with them.

mod evictor;
mod live_sizes;
mod sampler;

use super::remover::KeyRemover;
use crate::execution::concurrent::erased;
use crate::execution::keyspaces::{
    Eviction, Keyspace, KeyspaceUsage, KnownRules, RangeSizes, SLOTS_TOTAL_MAX, metrics,
};
use evictor::Evictor;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use live_sizes::{LiveSizes, MeasuredPart};
use parking_lot::Mutex;
use rangedb_host::{blocking, poll_interval};
use rangedb_multiraft::store::Store;
use rangedb_proto::coverage::coverage;
use rangedb_types::{RangeDescriptor, Timestamp};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often sizes are measured, and the shortest pause between two measurements while writes wait for them.
const INTERVAL: Duration = Duration::from_millis(100);
const PAUSE_MIN: Duration = Duration::from_millis(5);

/// Keeps key spaces below their limits.
pub struct KeyspaceManager {
    pub store: Store,
    pub remover: KeyRemover,
    pub known_rules: KnownRules,
}

/// The time of the oracle. It also advances while this process fetches no timestamps.
#[derive(Default)]
struct OracleTime {
    last: Option<(Timestamp, Instant)>,
}

impl OracleTime {
    fn now(&mut self, seen: Timestamp, at: Instant) -> Timestamp {
        let (last, since) = *self.last.get_or_insert((seen, at));
        let elapsed_ms = u64::try_from(at.duration_since(since).as_millis()).unwrap_or_default();
        let estimate = Timestamp::new(last.physical_ms() + elapsed_ms, 0);
        if seen > estimate {
            self.last = Some((seen, at));
        }
        seen.max(estimate)
    }
}

impl KeyspaceManager {
    pub async fn run(mut self) {
        metrics::register();
        let mut ticks = poll_interval(INTERVAL);
        let sizes = LiveSizes::new(self.store.clone(), Arc::clone(&self.remover.engine));
        let sizes = Arc::new(Mutex::new(sizes));
        let mut evictors: HashMap<Vec<u8>, Evictor> = HashMap::new();
        let mut time = OracleTime::default();
        let table = Arc::clone(&self.remover.states.keyspaces);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = table.measurement_due.notified() => tokio::time::sleep(PAUSE_MIN).await,
            }
            let round = table.round();
            self.known_rules.store_changes(&table).await;
            let mut limited = table.all();
            limited.retain(|keyspace| keyspace.rule.bytes_max > 0);
            let now = time.now(self.remover.timestamps.latest_seen(), Instant::now());
            limited.iter().for_each(|keyspace| keyspace.recency.set_time(now));
            let Some(parts) = measure(&limited, &sizes).await else { continue };
            if table.set_measured_round(round) || limited.iter().any(|it| it.has_waiting_writes()) {
                // Sends a heartbeat at once.
                self.store.changed().notify_waiters();
            }
            // At the same time: one that is hard to evict from must not delay the others.
            let mut evictions = FuturesUnordered::new();
            for (keyspace, parts) in limited.iter().zip(&parts) {
                let known = evictors.remove(&keyspace.rule.prefix).unwrap_or_default();
                evictions.push(erased(evict_excess(&self.remover, keyspace, parts, known)));
            }
            evictors.clear();
            while let Some(ended) = evictions.next().await {
                let (prefix, evictor) = ended.restore::<(Vec<u8>, Evictor)>();
                evictors.insert(prefix, evictor);
            }
        }
    }
}

/// The parts of a key space whose present size is known, ordered by range id.
type CurrentParts = Vec<(RangeDescriptor, MeasuredPart)>;

/// Measures the key spaces; `None` after a panic.
async fn measure(
    keyspaces: &[Arc<Keyspace>],
    sizes: &Arc<Mutex<LiveSizes>>,
) -> Option<Vec<CurrentParts>> {
    if keyspaces.is_empty() {
        sizes.lock().clear();
    } else {
        let mut has_new_ranges = false;
        for keyspace in keyspaces {
            has_new_ranges |= keyspace.begin_measurement();
        }
        let (sizes, all) = (Arc::clone(sizes), keyspaces.to_vec());
        blocking(move || sizes.lock().update(&all, has_new_ranges)).catch_panic().await.ok()?;
    }
    let is_lru = |keyspace: &&Arc<Keyspace>| keyspace.rule.eviction == Eviction::Lru;
    let slots_max = SLOTS_TOTAL_MAX / keyspaces.iter().filter(is_lru).count().max(1);
    let (mut cache_bytes, mut all_parts) = (0, Vec::new());
    for keyspace in keyspaces {
        let (mut usage, mut range_sizes) = (KeyspaceUsage::default(), RangeSizes::new());
        let mut parts = CurrentParts::new();
        for (range, part) in sizes.lock().parts_of(&keyspace.rule.prefix) {
            usage.keys += part.size.keys;
            usage.live_bytes += part.size.bytes;
            usage.intent_bytes += part.intent_bytes;
            usage.disk_bytes += part.disk_bytes.unwrap_or_default();
            usage.ranges += 1;
            usage.coverage = usage.coverage.wrapping_add(coverage(&part.span));
            let bytes = (!range.is_outdated).then_some(part.size.bytes + part.intent_bytes);
            range_sizes.insert(range.led_range(), bytes);
            parts.extend(bytes.map(|_| (range.range.clone(), part.clone())));
        }
        keyspace.end_measurement(usage, &range_sizes);
        if keyspace.is_cache() {
            cache_bytes += usage.live_bytes;
        }
        if is_lru(&keyspace) && usage.ranges > 0 {
            keyspace.recency.fit(usage.keys, slots_max);
        } else {
            keyspace.recency.clear();
        }
        all_parts.push(parts);
    }
    metrics::LIVE_BYTES.set(i64::try_from(cache_bytes).unwrap_or(i64::MAX));
    Some(all_parts)
}

/// Evicts what exceeds the allowance of this node. Returns the prefix, and the evictor for the next call.
async fn evict_excess(
    context: &KeyRemover,
    keyspace: &Arc<Keyspace>,
    parts: &CurrentParts,
    mut evictor: Evictor,
) -> (Vec<u8>, Evictor) {
    evictor.set_eviction(keyspace.rule.eviction);
    let excess_bytes = keyspace.excess_bytes();
    keyspace.set_cannot_evict(
        excess_bytes > 0 && !evictor.evict(context, keyspace, parts, excess_bytes).await,
    );
    (keyspace.rule.prefix.clone(), evictor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_the_oracle_advances_without_new_timestamps() {
        let begin = Instant::now();
        let mut time = OracleTime::default();
        let mut now = |seen_ms, after_ms| {
            let at = begin + Duration::from_millis(after_ms);
            time.now(Timestamp::new(seen_ms, 0), at).physical_ms()
        };
        assert_eq!([now(5_000, 0), now(5_000, 300), now(5_100, 400)], [5_000, 5_300, 5_400]);
        assert_eq!([now(9_000, 500), now(9_000, 600)], [9_000, 9_100]);
    }
}
