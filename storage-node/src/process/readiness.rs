//! Decides when a storage node is ready: it is registered, and the replicas it had at its start have caught up with
//! their leaders. A rolling restart waits for each node to be ready before it stops the next one, so no range loses its
//! majority.
//!
//! Invariants: replicas that are added later do not count, and one that has caught up once does not count again, so
//! that readiness does not flap. Ranges without a leader delay readiness only for a while: if a whole cluster starts
//! node by node, each waiting for the one before, its ranges cannot elect leaders earlier. Placement says whether a range
//! has none, because a replica also knows no leader if the leader cannot reach it.
//!
//! How far a replica is behind follows from the timestamps that its leader closes once a second
//! (`docs/internals/closed-timestamps.md`).

use crate::api::NodeService;
use crate::health::watchdog::Stall;
use rangedb_multiraft::store::{ReplicaHandle, Store};
use rangedb_placement_client::{PlacementClient, PlacementError, PlacementRpc, TimestampClient};
use rangedb_proto::internal::v1::node_server::NodeServer;
use rangedb_proto::internal::v1::{LookupRangesRequest, Route};
use rangedb_service::Health;
use rangedb_types::{RangeId, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// Pause between two checks of the replicas. It grows with the number of those that are behind.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const REPLICAS_PER_INTERVAL: usize = 10_000;
/// A replica has caught up if its closed timestamp is not older than this.
const AGE_MAX: Duration = Duration::from_secs(10);
/// How long ranges without a leader delay readiness.
const LEADERLESS_MAX: Duration = Duration::from_secs(20);
/// How often placement is asked for the leaders of ranges whose replicas know none, and the time limit of a lookup.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);

/// The state of a replica since the start of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CatchUpState {
    CaughtUp,
    Behind,
    /// No leader is known.
    Leaderless,
    /// It was removed from this node.
    Removed,
}

/// What placement knows about the ranges whose replicas have not caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReportedLeaders {
    None,
    /// One of those that have a leader on another node.
    Elsewhere(RangeId),
    /// Placement has not answered.
    Unknown,
}

/// The replicas that have not caught up yet.
struct PendingCatchUp {
    behind: BTreeSet<RangeId>,
    /// How many of them know no leader.
    leaderless: usize,
    began: Instant,
    /// The last lookup, and its time.
    reported: (ReportedLeaders, Instant),
    /// No lookup after this time has failed or found a leader. A single lookup proves nothing: a new leader of placement
    /// knows no leaders of ranges at first.
    unled_since: Instant,
}

impl PendingCatchUp {
    fn new(behind: BTreeSet<RangeId>, now: Instant) -> Self {
        let reported = (ReportedLeaders::None, now);
        Self { behind, leaderless: 0, began: now, reported, unled_since: now }
    }

    fn is_lookup_due(&self, now: Instant) -> bool {
        self.leaderless > 0 && now.duration_since(self.reported.1) >= LOOKUP_INTERVAL
    }

    fn record_lookup(&mut self, leaders: ReportedLeaders, now: Instant) {
        self.reported = (leaders, now);
        if leaders != ReportedLeaders::None {
            self.unled_since = now;
        }
    }

    /// Checks the replicas that have not caught up yet. `Err` is the reason why the node is not ready.
    fn update(
        &mut self,
        now: Instant,
        state_of: impl Fn(RangeId) -> CatchUpState,
    ) -> Result<(), String> {
        let total = self.behind.len();
        let mut leaderless = 0;
        self.behind.retain(|range_id| match state_of(*range_id) {
            CatchUpState::CaughtUp | CatchUpState::Removed => false,
            CatchUpState::Behind => true,
            CatchUpState::Leaderless => {
                leaderless += 1;
                true
            }
        });
        if total > 0 && self.behind.is_empty() {
            tracing::info!(took = ?now.duration_since(self.began), "all replicas have caught up");
        }
        self.leaderless = leaderless;
        if leaderless == 0 {
            self.unled_since = now;
        }
        let (count, (leaders, looked_up_at)) = (self.behind.len(), self.reported);
        if count == 0 {
            return Ok(());
        }
        if count == leaderless && looked_up_at.duration_since(self.unled_since) >= LEADERLESS_MAX {
            tracing::warn!(ranges = leaderless, "ready although some ranges have no leader");
            return Ok(());
        }
        let reason = format!(
            "{count} replicas have not caught up since the start, {leaderless} of them have no leader"
        );
        Err(match leaders {
            ReportedLeaders::Elsewhere(range_id) if self.behind.contains(&range_id) => format!(
                "{reason}; range {range_id} has one: check that other nodes reach this node at its address"
            ),
            ReportedLeaders::Unknown => format!("{reason}; placement does not respond"),
            _ => reason,
        })
    }
}

/// The replicas of the node, the present time of the oracle, and placement's map of ranges.
pub(super) struct LocalReplicaProgress {
    pub store: Store,
    pub timestamps: Arc<TimestampClient>,
    pub placement: Arc<PlacementClient>,
}

impl LocalReplicaProgress {
    /// Reads placement's map up to the first of these ranges that has a leader on another node.
    async fn reported_leaders(
        &self,
        ranges: &BTreeSet<RangeId>,
    ) -> Result<ReportedLeaders, PlacementError> {
        let mut request = LookupRangesRequest::default();
        loop {
            let lookup = |mut rpc: PlacementRpc| {
                let request = request.clone();
                async move { rpc.lookup_ranges(request).await }
            };
            let routes =
                self.placement.call(lookup, Instant::now() + LOOKUP_INTERVAL).await?.routes;
            if let Some(range_id) = routes.iter().find_map(|it| self.led_elsewhere(it, ranges)) {
                return Ok(ReportedLeaders::Elsewhere(range_id));
            }
            match routes.last().and_then(|route| route.range.as_ref()) {
                Some(last) if last.end > request.start => request.start = last.end.clone(),
                _ => return Ok(ReportedLeaders::None),
            }
        }
    }

    /// The range of a route, if it is one of these, and its leader should reach the replica on this node. No leader
    /// calls a replica that was removed while the node was away.
    fn led_elsewhere(&self, route: &Route, ranges: &BTreeSet<RangeId>) -> Option<RangeId> {
        let range = route.range.as_ref().filter(|it| ranges.contains(&RangeId(it.range_id)))?;
        let own = self.store.replica(RangeId(range.range_id))?.replica_id().get();
        let is_member = range.replicas.iter().any(|replica| replica.replica_id == own);
        (is_member && ![0, own].contains(&route.leader_replica_id))
            .then_some(RangeId(range.range_id))
    }

    fn catch_up_state(&self, range_id: RangeId) -> CatchUpState {
        match self.store.replica(range_id) {
            Some(replica)
                if self.store.damaged().contains(range_id) && replica.leader().is_some() =>
            {
                CatchUpState::Behind
            }
            Some(_) if self.store.damaged().contains(range_id) => CatchUpState::Leaderless,
            Some(replica) => catch_up_state(&replica, self.timestamps.latest_seen()),
            None => CatchUpState::Removed,
        }
    }
}

fn catch_up_state(replica: &ReplicaHandle, now: Timestamp) -> CatchUpState {
    if replica.is_leader() {
        return CatchUpState::CaughtUp;
    }
    let closed = replica.closed_timestamps().at(replica.applied_index());
    if !closed.is_zero() && now.since(closed) <= AGE_MAX {
        return CatchUpState::CaughtUp;
    }
    if replica.leader().is_some() { CatchUpState::Behind } else { CatchUpState::Leaderless }
}

/// Marks the node as ready once it is registered and has caught up. It stays ready until it stops or is stalled, even
/// while placement is unavailable, because reads continue.
pub(super) async fn watch(
    replicas: LocalReplicaProgress,
    mut registered: watch::Receiver<bool>,
    stall: watch::Receiver<Option<Stall>>,
    health: Health,
    reporter: HealthReporter,
    stop: CancellationToken,
) {
    let ready = async {
        // Only the replicas that are on disk now count.
        let mut behind = BTreeSet::<RangeId>::new();
        behind.extend(replicas.store.range_ids());
        if registered.wait_for(|registered| *registered).await.is_err() {
            return std::future::pending().await;
        }
        let mut catch_up = PendingCatchUp::new(behind, Instant::now());
        while let Err(reason) = catch_up.update(Instant::now(), |id| replicas.catch_up_state(id)) {
            health.set_not_ready(reason);
            if catch_up.is_lookup_due(Instant::now()) {
                let leaders = replicas.reported_leaders(&catch_up.behind).await;
                catch_up.record_lookup(leaders.unwrap_or(ReportedLeaders::Unknown), Instant::now());
            }
            let intervals = catch_up.behind.len().div_ceil(REPLICAS_PER_INTERVAL);
            tokio::time::sleep(CHECK_INTERVAL.mul_f64(intervals as f64)).await;
        }
    };
    if stop.run_until_cancelled(ready).await.is_some() {
        stop.run_until_cancelled(report_stalls(stall, &health, &reporter)).await;
        report(&reporter, ServingStatus::NotServing).await;
    }
}

/// Sets the status of gRPC health. A new reporter says `Serving`, so this is also called before the server starts.
pub(super) async fn report(reporter: &HealthReporter, status: ServingStatus) {
    for service in ["", <NodeServer<NodeService> as tonic::server::NamedService>::NAME] {
        reporter.set_service_status(service, status).await;
    }
}

/// Ends with the watchdog.
async fn report_stalls(
    mut stall: watch::Receiver<Option<Stall>>,
    health: &Health,
    reporter: &HealthReporter,
) {
    loop {
        let thread = stall.borrow_and_update().map(|stall| stall.thread);
        if let Some(thread) = thread {
            health.set_not_ready(format!("{thread} makes no progress"));
            report(reporter, ServingStatus::NotServing).await;
        } else {
            report(reporter, ServingStatus::Serving).await;
            health.set_ready(true);
        }
        if stall.wait_for(|now| now.map(|stall| stall.thread) != thread).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use CatchUpState::{Behind, CaughtUp, Leaderless, Removed};

    fn pending(count: u64) -> PendingCatchUp {
        PendingCatchUp::new((1..=count).map(RangeId).collect(), Instant::now())
    }

    #[tokio::test]
    async fn a_node_waits_until_every_replica_has_caught_up_once() {
        let mut pending_replicas = pending(3);
        let now = pending_replicas.began;
        let with_states =
            |states: [CatchUpState; 3]| move |id: RangeId| states[id.get() as usize - 1];
        let reason =
            pending_replicas.update(now, with_states([CaughtUp, Behind, Leaderless])).unwrap_err();
        assert!(reason.starts_with("2 replicas") && reason.contains("1 of them"), "{reason}");
        assert!(pending_replicas.update(now, with_states([Behind, Behind, Removed])).is_err());
        assert_eq!(pending_replicas.update(now, with_states([Behind, CaughtUp, Behind])), Ok(()));
        assert_eq!(pending(0).update(now, |_| Behind), Ok(()), "a node without replicas");
    }

    #[tokio::test]
    async fn ranges_without_a_leader_delay_readiness_only_for_a_while() {
        let mut pending_replicas = pending(2);
        let late = pending_replicas.began + LEADERLESS_MAX;
        assert!(pending_replicas.update(pending_replicas.began, |_| Leaderless).is_err());
        assert!(pending_replicas.update(late, |_| Leaderless).is_err(), "placement was not asked");
        pending_replicas.record_lookup(ReportedLeaders::None, late);
        let lagging = |id: RangeId| if id.get() == 1 { Behind } else { Leaderless };
        assert!(
            pending_replicas.update(late, lagging).is_err(),
            "one range has a leader and can catch up"
        );
        assert_eq!(pending_replicas.update(late, |_| Leaderless), Ok(()));
    }

    #[tokio::test]
    async fn a_replica_that_knows_no_leader_delays_readiness_while_its_range_may_have_one() {
        for (leaders, words) in [
            (ReportedLeaders::Elsewhere(RangeId(2)), "range 2 has one"),
            (ReportedLeaders::Unknown, "placement does not respond"),
        ] {
            let mut pending_replicas = pending(2);
            let late = pending_replicas.began + 10 * LEADERLESS_MAX;
            let mut after = |leaders, now| {
                pending_replicas.record_lookup(leaders, now);
                pending_replicas.update(now, |_| Leaderless)
            };
            assert!(after(leaders, late).unwrap_err().contains(words), "{leaders:?}");
            assert!(after(ReportedLeaders::None, late + LOOKUP_INTERVAL).is_err());
            assert_eq!(after(ReportedLeaders::None, late + LEADERLESS_MAX), Ok(()));
        }
    }
}
