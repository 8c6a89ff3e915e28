//! Measures how far this node is behind with the writes that it has accepted, as a leader or as a follower. Bulk work
//! slows down by that figure (`docs/internals/overload.md`). The same samples adapt the node to an exhausted
//! processor quota.

use rangedb_engine::{Engine, EngineStats};
use rangedb_host::load::{SATURATED_PERMILLE, processor_use};
use rangedb_host::{ProcessorUse, blocking, poll_pause};
use rangedb_multiraft::store::Store;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Even on a node that keeps up, a few large entries fill this much of the apply queue. Only the excess is backlog.
const APPLY_QUEUE_USUAL_PERCENT: u64 = 25;
/// The engine's backlog while it flushes one buffer.
const PACED_BACKLOG_PERCENT_MAX: u64 = 25;
/// A paced flush or compaction gets one of so many parts of the quota.
const QUOTA_PARTS: u32 = 10;

rangedb_types::metrics! {
    static BACKLOG: Gauge("rangedb_node_write_backlog_ratio"),
        "How far applying, flushes or compactions are behind. Bulk work slows down above 0, and is slowest at 1";
}

/// The node's write backlog at the last sample, from 0 to 100 percent. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct WriteBacklog(Arc<AtomicU32>);

impl WriteBacklog {
    pub fn percent(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }

    pub fn record(&self, engine_percent: u64, apply_queue_percent: u64) {
        let excess = apply_queue_percent.saturating_sub(APPLY_QUEUE_USUAL_PERCENT);
        let by_queue = excess * 100 / (100 - APPLY_QUEUE_USUAL_PERCENT);
        let percent = engine_percent.max(by_queue).min(100) as u32;
        self.0.store(percent, Ordering::Relaxed);
        BACKLOG.set(f64::from(percent) / 100.0);
    }

    /// `observe` gets every sample of the engine.
    pub async fn keep_sampling(
        self,
        store: Store,
        engine: Arc<dyn Engine>,
        mut observe: impl FnMut(EngineStats) + Send,
    ) {
        register();
        loop {
            let sampled = Arc::clone(&engine);
            let stats = blocking(move || sampled.stats()).await;
            let quota = processor_use().as_ref().and_then(exhausted_quota);
            store.set_exhausted_quota(quota);
            let has_time = stats.backlog_percent <= PACED_BACKLOG_PERCENT_MAX;
            engine.pace_background_work(quota.filter(|_| has_time).map(|it| it / QUOTA_PARTS));
            self.record(stats.backlog_percent, store.apply_queue_percent());
            observe(stats);
            poll_pause(SAMPLE_INTERVAL).await;
        }
    }
}

/// The processor time that the process may use in a second, if that is what limits it now.
fn exhausted_quota(used: &ProcessorUse) -> Option<Duration> {
    (used.limit == "quota" && used.used_permille >= SATURATED_PERMILLE)
        .then(|| Duration::from_micros(used.capacity_micros))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quota_that_is_used_up_counts() {
        let quota = |limit: &str, used_permille| {
            let (limit, capacity_micros) = (limit.to_owned(), 500_000);
            exhausted_quota(&ProcessorUse {
                limit,
                used_permille,
                capacity_micros,
                ..Default::default()
            })
        };
        assert_eq!(quota("quota", 950), Some(Duration::from_millis(500)));
        assert_eq!([quota("quota", 600), quota("processors", 950)], [None; 2]);
    }
}
