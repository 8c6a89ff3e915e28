//! Garbage collection: removes old versions of the ranges that this node leads.
//!
//! Owns: when a range is collected, the proposals that remove what `rangedb_mvcc::gc` finds, and the list of abandoned
//! transactions that gateways fetch and resolve. Must not know: which versions are garbage (`rangedb_mvcc`), how a
//! proposal is applied.
//!
//! Invariants:
//!
//! * The safe point of a key is replicated before anything below it is removed, and never decreases.
//! * The removals of a page are applied before the next page is read.
//! * A range tombstone is removed only after a complete pass was applied.
//! * Ranges of key spaces with eviction are left to `keyspaces::CacheCollector`, which keeps less history.

mod abandoned;
pub mod cache_space;
pub mod caches;
mod last_pass;
mod metrics;
mod pass;
mod reclaim;
mod schedule;

pub use abandoned::{Abandoned, AbandonedBatch};
pub(crate) use pass::PassResult;
pub use pass::Removed;
pub use reclaim::{Reclaimer, let_watches_pass};

use crate::execution::TimestampSource;
use crate::execution::state::{ExecutionState, ExecutionStates};
use crate::settings::ClusterSettings;
use last_pass::{DOUBT_DELAYS, LastPass, NextPass, RangeProgress, Wait};
use pass::{Pass, PassError};
use rangedb_engine::Engine;
use rangedb_host::SystemRandom;
use rangedb_multiraft::store::{Leadership, ReplicaChanges, ReplicaHandle, Store};
use rangedb_placement_client::{PlacementClient, PlacementRpc};
use rangedb_proto::internal::v1::{SafePointRequest, SafePointResponse};
use rangedb_types::{FeatureLevel, Random as _, Span, Timestamp};
use schedule::Schedule;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

/// The runtime setting for how long replaced versions are kept.
pub const RETENTION: &str = "gc_retention";
/// The runtime setting for the maximum duration of a transaction. The versions it reads are kept as long.
const LIFETIME: &str = "transaction_lifetime_max";
/// Minimum pause between two rounds.
const ROUND_MIN: Duration = Duration::from_secs(1);
/// Maximum pause between two rounds.
const ROUND_MAX: Duration = Duration::from_secs(30);
/// Timeout for fetching the safe point.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The engine is flushed after this many removed bytes: deletions free disk space only once they are in files.
const FLUSH_BYTES: u64 = 16 << 20;
/// The same once no more bytes are being removed.
const FLUSH_REST_BYTES: u64 = 1 << 20;

/// Collects garbage on one node.
#[derive(Clone)]
pub struct GarbageCollector {
    pub store: Store,
    pub engine: Arc<dyn Engine>,
    pub states: Arc<ExecutionStates>,
    pub placement: Arc<PlacementClient>,
    pub settings: watch::Receiver<ClusterSettings>,
    pub timestamps: Arc<dyn TimestampSource>,
    pub abandoned: Arc<Abandoned>,
}

impl GarbageCollector {
    /// Runs until it is cancelled.
    pub async fn run(mut self, stop: CancellationToken) {
        metrics::register();
        let mut ticks = interval(ROUND_MIN);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (changes, mut schedule) = (self.store.replica_changes(), Schedule::default());
        let (mut last, mut flushed, mut before) = (Instant::now(), 0, 0);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticks.tick() => {}
            }
            let Some(retention) = self.retention() else { continue };
            if last.elapsed() < (retention / 4).clamp(ROUND_MIN, ROUND_MAX) {
                continue;
            }
            last = Instant::now();
            let round = self.round(&changes, &mut schedule);
            tokio::select! {
                () = stop.cancelled() => return,
                () = round => {}
            }
            // Counts ranges with other leaders, too: their removals are also applied here.
            let freed = self.store.freed_bytes();
            let is_much = freed - flushed >= FLUSH_BYTES;
            let is_rest = freed == before && freed - flushed >= FLUSH_REST_BYTES;
            before = freed;
            if is_much || is_rest {
                flushed = freed;
                self.flush().await;
            }
        }
    }

    fn retention(&mut self) -> Option<Duration> {
        let settings = self.settings.borrow_and_update();
        let period = |name| parse_period(settings.get(name)?);
        Some(period(RETENTION)?.max(period(LIFETIME)?))
    }

    /// Visits the led ranges that have changed or are due.
    async fn round(&self, changes: &ReplicaChanges, schedule: &mut Schedule) {
        let Some(response) = self.safe_point().await else { return };
        let ended_until = Timestamp(response.version);
        for range_id in schedule.begin_round(changes.take(), Instant::now(), ended_until) {
            tokio::task::consume_budget().await;
            let mut last = schedule.remove(range_id);
            let Some(handle) = self.store.replica(range_id).filter(|it| it.is_leader()) else {
                continue;
            };
            let span = &handle.descriptor().span;
            // The end of a cache does not change its ranges, so they are a part of every round.
            let is_cache = self.states.keyspaces.cache_around(span).is_some();
            let Some(leadership) = handle.leadership().filter(|_| !is_cache) else {
                schedule.insert(range_id, last, None);
                continue;
            };
            let state = self.states.get_or_create(range_id, handle.replica_id());
            let safe_point = safe_point_of(&response, span);
            let pass = self.new_pass(&handle, &state, leadership, safe_point, ended_until);
            let wait = self.visit(&pass, &mut last).await.unwrap_or_else(|error| {
                tracing::debug!(%range_id, %error, "a garbage collection pass was aborted");
                None
            });
            schedule.insert(range_id, last, wait);
        }
    }

    /// Runs the pass if it is due, and otherwise looks for abandoned intents, which reads no versions. Returns what the
    /// next visit waits for; `None`: the next round.
    async fn visit(
        &self,
        pass: &Pass<'_>,
        last: &mut Option<LastPass>,
    ) -> Result<Option<Wait>, PassError> {
        // Taken before the pass, which does not see all writes that are applied while it runs.
        let now = RangeProgress::of(pass.handle, pass.leadership, pass.now);
        let index = Some(now.position.applied_index);
        let doubt_delay =
            DOUBT_DELAYS.start + SystemRandom.jitter(DOUBT_DELAYS.end - DOUBT_DELAYS.start);
        if last.is_none() {
            *last = pass.load_counts().await.map(|it| LastPass::stored(it, &now, doubt_delay));
        }
        if let Some(last) = last
            && let NextPass::Later(wait) = last.next_pass(&now, pass.safe_point)
        {
            if last.no_intents_at == index {
                return Ok(Some(wait));
            }
            if !pass.has_tombstones().await? {
                last.no_intents_at = if pass.find_expired_intents().await? { None } else { index };
                return Ok(last.no_intents_at.map(|_| wait));
            }
        }
        let new = LastPass::new(&pass.run().await?, &now, last.as_ref(), doubt_delay);
        let last = last.insert(new);
        if last.must_be_stored() && self.store.is_level_active(FeatureLevel::THIRD) {
            pass.store_counts(&last.counts).await?;
            last.mark_stored();
        }
        Ok(match last.next_pass(&now, pass.safe_point) {
            NextPass::Later(wait) if last.no_intents_at.is_some() => Some(wait),
            _ => None,
        })
    }

    /// Transactions that began at or below `ended_until` have ended.
    pub(crate) async fn pass(
        &self,
        handle: &ReplicaHandle,
        state: &ExecutionState,
        leadership: Leadership,
        safe_point: Timestamp,
        ended_until: Timestamp,
    ) -> Result<PassResult, PassError> {
        self.new_pass(handle, state, leadership, safe_point, ended_until).run().await
    }

    fn new_pass<'a>(
        &'a self,
        handle: &'a ReplicaHandle,
        state: &'a ExecutionState,
        leadership: Leadership,
        safe_point: Timestamp,
        ended_until: Timestamp,
    ) -> Pass<'a> {
        Pass {
            engine: &self.engine,
            handle,
            state,
            leadership,
            safe_point,
            stores_spans: self.store.is_level_active(FeatureLevel::SECOND),
            ended_until,
            now: self.timestamps.latest_seen(),
            abandoned: &self.abandoned,
        }
    }

    /// The timestamps below which versions may be removed. Placement takes the holds into account.
    pub(crate) async fn safe_point(&self) -> Option<SafePointResponse> {
        let fetch =
            |mut rpc: PlacementRpc| async move { rpc.safe_point(SafePointRequest {}).await };
        match self.placement.call(fetch, Instant::now() + TIMEOUT).await {
            Ok(response) => Some(response),
            Err(error) => {
                tracing::debug!(%error, "could not fetch the safe point");
                None
            }
        }
    }

    async fn flush(&self) {
        let engine = Arc::clone(&self.engine);
        let flushed = tokio::task::spawn_blocking(move || engine.flush()).await;
        if let Ok(Err(error)) = flushed {
            tracing::warn!(%error, "could not flush the engine");
        }
    }
}

/// The safe point of a range: that of the cluster, or an older one of an etcd store of which it has keys.
fn safe_point_of(response: &SafePointResponse, range: &Span) -> Timestamp {
    let own = response.prefixes.iter().filter(|it| Span::of_prefix(&it.prefix).overlaps(range));
    Timestamp(own.map(|it| it.version).fold(response.version, u64::min))
}

/// Parses a duration of the runtime settings, such as `90s`, `10m` or `1h`.
fn parse_period(text: &str) -> Option<Duration> {
    text.parse::<rangedb_service::Period>().ok().map(|period| period.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_of_runtime_settings_are_parsed() {
        assert_eq!(parse_period("90s"), Some(Duration::from_secs(90)));
        assert_eq!(parse_period("10m"), Some(Duration::from_secs(600)));
        assert_eq!(parse_period("soon"), None);
    }
}
