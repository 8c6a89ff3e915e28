//! Garbage collection: removes old versions of the ranges that this node leads.
//!
//! The scheduler in this file runs the rounds of two policies: `caches` for key spaces with eviction, which keep little
//! history, and `retention` for all other ranges.
//!
//! Invariants:
//!
//! * The safe point of a key is replicated before anything below it is removed, and never decreases.
//! * So is its newest discarded version, before a change at that version is removed.
//! * The removals of a page are applied before the next page is read.
//! * A range tombstone is removed only after a complete pass was applied, which has read all slices that it overlaps.

mod abandoned;
mod cache_space;
mod caches;
mod clean_slices;
mod last_pass;
mod metrics;
mod pass;
mod reclaim;
mod retention;
mod schedule;
mod tracked_engine;

pub use abandoned::{Abandoned, AbandonedBatch};
pub use clean_slices::CleanSlices;
pub use reclaim::Reclaimer;
pub use tracked_engine::TrackedEngine;

use crate::execution::TimestampSource;
use crate::execution::concurrent::erased;
use crate::execution::state::ExecutionStates;
use crate::settings::ClusterSettings;
use caches::CachePolicy;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use pass::{Pass, PassError};
use rangedb_engine::Engine;
use rangedb_host::{Tasks, catch_panic};
use rangedb_multiraft::store::{ReplicaHandle, Store};
use rangedb_placement_client::{PlacementClient, PlacementRpc};
use rangedb_proto::internal::v1::{SafePointRequest, SafePointResponse};
use rangedb_raft_log::RaftLogSettings;
use rangedb_types::key::ETCD_KEY_KIND;
use rangedb_types::{RangeId, Span, Timestamp};
use reclaim::let_watches_pass;
use retention::RetentionPolicy;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Timeout for fetching the safe point.
const TIMEOUT: Duration = Duration::from_secs(5);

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
    /// `engine` reports its writes to it.
    pub clean: Arc<CleanSlices>,
}

/// Which ranges are collected, when, and below which version.
trait Policy: Send {
    /// Whether the policy is for the ranges of caches, or for all others.
    const IS_FOR_CACHES: bool;
    /// Ranges that are collected at the same time.
    const PASSES_MAX: usize;
    /// Names a range that is due.
    type Due: Send;
    /// What the policy keeps about a range between its visits.
    type Record: Send + 'static;

    fn await_round(&mut self) -> impl Future<Output = ()> + Send;

    fn due_ranges(&mut self, response: &SafePointResponse) -> Vec<Self::Due>;

    /// `None` if the range needs no further visits.
    fn begin_visit(
        &mut self,
        due: Self::Due,
        response: &SafePointResponse,
    ) -> Option<Visit<Self::Record>>;

    /// Runs the pass if it is worth its cost. It is not called for a range that this node does not lead.
    fn collect<'a>(pass: &'a Pass<'_>, record: &'a mut Self::Record) -> Collecting<'a>;

    fn end_visit(&mut self, range_id: RangeId, record: Self::Record);
}

type Collecting<'a> = BoxFuture<'a, Result<(), PassError>>;

/// One range in one round.
struct Visit<Record> {
    handle: Arc<ReplicaHandle>,
    safe_point: Timestamp,
    /// The bounds for which the safe point was chosen.
    span: Span,
    /// The age of the safe point, if it may be so recent that watches have not passed it.
    age: Option<Duration>,
    record: Record,
}

impl GarbageCollector {
    /// Each policy gets a task of its own, so that a cache never waits for the pass over a large range.
    pub fn start(self, raft_log: &RaftLogSettings, tasks: &Tasks) {
        metrics::register();
        tasks.run(self.clone().schedule(CachePolicy::start(&self, raft_log, tasks)));
        tasks.run(self.clone().schedule(RetentionPolicy::new(self)));
    }

    async fn schedule<P: Policy>(self, mut policy: P) {
        loop {
            policy.await_round().await;
            let Some(response) = self.safe_point().await else { continue };
            let (ended_until, tracked) =
                (Timestamp(response.version), Self::tracked_spans(&response));
            let mut due = policy.due_ranges(&response).into_iter();
            let mut running = FuturesUnordered::new();
            loop {
                while running.len() < P::PASSES_MAX
                    && let Some(range) = due.next()
                {
                    tokio::task::consume_budget().await;
                    if let Some(visit) = policy.begin_visit(range, &response) {
                        running.push(erased(self.visit::<P>(visit, ended_until, &tracked)));
                    }
                }
                let Some(ended) = running.next().await else { break };
                let (range_id, record) = ended.restore::<(RangeId, P::Record)>();
                policy.end_visit(range_id, record);
            }
        }
    }

    /// The keys of the clients of all etcd stores. Their watches resume at the last event, however old that is, while
    /// the renewals of leases in the same range keep raising the safe point.
    fn tracked_spans(response: &SafePointResponse) -> Vec<Span> {
        let keys = |prefix: &[u8]| Span::of_prefix(&[prefix, &[ETCD_KEY_KIND]].concat());
        response.prefixes.iter().map(|store| keys(&store.prefix)).collect()
    }

    /// Transactions that began at or below `ended_until` have ended.
    async fn visit<P: Policy>(
        &self,
        visit: Visit<P::Record>,
        ended_until: Timestamp,
        tracked: &[Span],
    ) -> (RangeId, P::Record) {
        let Visit { handle, safe_point, span, age, mut record } = visit;
        if let Some(age) = age {
            let_watches_pass(&self.store, &handle, age).await;
        }
        let (range_id, leadership) = (handle.range_id(), handle.leadership());
        // Since the range was chosen, the rules may have changed, or the range may have merged with other keys.
        let is_cache = self.states.keyspaces.cache_around(&handle.descriptor().span).is_some();
        let same_bounds = span == handle.descriptor().span;
        let Some(leadership) = leadership.filter(|_| same_bounds && is_cache == P::IS_FOR_CACHES)
        else {
            return (range_id, record);
        };
        let pass = Pass {
            engine: &self.engine,
            handle: &handle,
            state: &self.states.get_or_create(range_id, handle.replica_id()),
            leadership,
            safe_point,
            tracked,
            ended_until,
            now: self.timestamps.latest_seen(),
            abandoned: &self.abandoned,
            clean: &self.clean,
        };
        if let Ok(Err(error)) = catch_panic(P::collect(&pass, &mut record)).await {
            tracing::debug!(%range_id, %error, "a garbage collection pass was aborted");
        }
        (range_id, record)
    }

    /// The timestamps below which versions may be removed. Placement takes the holds into account.
    async fn safe_point(&self) -> Option<SafePointResponse> {
        let fetch =
            |mut rpc: PlacementRpc| async move { rpc.safe_point(SafePointRequest {}).await };
        let fetched = self.placement.call(fetch, Instant::now() + TIMEOUT).await;
        fetched.inspect_err(|error| tracing::debug!(%error, "could not fetch the safe point")).ok()
    }
}

/// Lowers the safe point of a range to those of the etcd stores and histories of which it has keys. They arrive with the
/// cluster's safe point, so it does not matter whether this node has received the rules of a key space.
fn limit_by_prefixes(
    safe_point: Timestamp,
    response: &SafePointResponse,
    range: &Span,
) -> Timestamp {
    let prefixes = response.prefixes.iter().chain(&response.histories);
    let own = prefixes.filter(|it| Span::of_prefix(&it.prefix).overlaps(range));
    own.map(|it| Timestamp(it.version)).fold(safe_point, Timestamp::min)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::internal::v1::PrefixSafePoint;

    #[test]
    fn no_policy_passes_the_history_of_any_key_of_a_range() {
        let histories = vec![PrefixSafePoint { prefix: "h/".into(), version: 20 }];
        let response = SafePointResponse { version: 50, histories, ..Default::default() };
        // As in a cache that is short of space, whose rule this node still has.
        let wanted = Timestamp(90);
        let limited = [("h/", "h0"), ("h/5", "h/7"), ("", "h/5"), ("", "h/"), ("h0", "")].map(
            |(start, end)| {
                limit_by_prefixes(wanted, &response, &Span { start: start.into(), end: end.into() })
                    .0
            },
        );
        assert_eq!(limited, [20, 20, 20, 90, 90]);
    }
}
