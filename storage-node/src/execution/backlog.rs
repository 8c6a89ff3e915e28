//! Measures how far this node is behind with the writes that it has accepted, as a leader or as a follower. Bulk work
//! slows down by that figure (`docs/internals/overload.md`).

use rangedb_engine::Engine;
use rangedb_host::{blocking, poll_pause};
use rangedb_multiraft::store::Store;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Even on a node that keeps up, a few large entries fill this much of the apply queue. Only the excess is backlog.
const APPLY_QUEUE_USUAL_PERCENT: u64 = 25;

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

    pub async fn keep_sampling(self, store: Store, engine: Arc<dyn Engine>) {
        register();
        loop {
            let engine = Arc::clone(&engine);
            let stats = blocking(move || engine.stats()).await;
            self.record(stats.backlog_percent, store.apply_queue_percent());
            poll_pause(SAMPLE_INTERVAL).await;
        }
    }
}
