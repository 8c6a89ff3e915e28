//! Determines whether the gateway is ready, and keeps its newest timestamp recent.
//!
//! Ready means: placement answers, the leader of at least one range can be reached, no leader is out of reach that
//! another gateway would serve, and callers can be recognised. Invariants: a range that no gateway can serve does not
//! affect readiness; a short failure, such as an election, does not make a ready gateway unready.
//!
//! A gateway becomes ready after a node has answered a linearizable read. From then on the probe asks only placement, because
//! reads would keep idle ranges from becoming quiescent. It reads again only if placement names no leader: a new leader
//! of placement knows none until the nodes have connected to it.

use crate::auth::Auth;
use crate::metrics;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, select_ok};
use rangedb_gateway_core::admission::Priority;
use rangedb_gateway_core::dispatch::{Dispatcher, Execution, Operation};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::routing::Route;
use rangedb_host::{Tasks, until_next_calls};
use rangedb_proto::v1::{admin_server, key_value_server};
use rangedb_service::http::ReadinessChange;
use rangedb_service::{Health, Readiness};
use rangedb_types::Timestamp;
use rangedb_types::distance::FIRST_ANSWER_TIMEOUT_MIN;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// The pause between probes while the gateway is not ready. A ready one is probed once a second.
const PROBE_PERIOD: Duration = Duration::from_millis(100);
/// Time limit of each step of a probe.
const PROBE_TIMEOUT: Duration = FIRST_ANSWER_TIMEOUT_MIN;
/// A ready gateway becomes unready after probes have failed for this time, which is longer than an election of
/// placement or of a range. It ends just before a probe, so that chance does not add a second.
const FAILURE_TOLERANCE: Duration = Duration::from_millis(4_900);
/// How often a timestamp is fetched to keep the newest one recent, and the time limit of a fetch.
const TIMESTAMP_PERIOD: Duration = Duration::from_secs(1);
const TIMESTAMP_TIMEOUT: Duration = Duration::from_millis(900);
/// Ranges per lookup, and lookups per probe. The next probe continues where the last one ended.
const RANGES_A_LOOKUP: u32 = 64;
const LOOKUPS_MAX: usize = 16;
/// Ranges that are read in parallel to become ready; one answer is enough.
const READS_MAX: usize = 4;

/// Updates `health` until cancelled, and then reports that the gateway does not serve.
pub async fn watch(
    dispatcher: Arc<Dispatcher>,
    auth: Arc<Auth>,
    health: Health,
    reporter: HealthReporter,
    cancel: CancellationToken,
) {
    let mut probe = Probe { dispatcher, auth, from: Bytes::new(), newest: Timestamp::ZERO };
    let mut readiness = Readiness::new(health.clone(), FAILURE_TOLERANCE);
    let probes = async {
        loop {
            let was_ready = health.is_ready();
            let probed = probe.run(!was_ready).await;
            let reason = probed.as_ref().err().cloned();
            if !was_ready && probed.is_ok() {
                // First, so that a caller that has seen the gateway ready also finds it serving.
                report(&reporter, ServingStatus::Serving).await;
            }
            match readiness.update(probed, Instant::now()) {
                Some(ReadinessChange::Ready) => tracing::info!("ready to serve"),
                Some(ReadinessChange::NotReady) => {
                    tracing::warn!(reason, "no longer ready to serve");
                    report(&reporter, ServingStatus::NotServing).await;
                }
                None => {}
            }
            let period = if health.is_ready() { until_next_calls() } else { PROBE_PERIOD };
            tokio::time::sleep(period).await;
        }
    };
    cancel.run_until_cancelled(probes).await;
    health.stop();
    report(&reporter, ServingStatus::NotServing).await;
}

/// Sets the status of gRPC health. A new reporter says `Serving`, so this is also called before the server starts.
pub async fn report(reporter: &HealthReporter, status: ServingStatus) {
    for service in ["", key_value_server::SERVICE_NAME, admin_server::SERVICE_NAME] {
        reporter.set_service_status(service, status).await;
    }
}

/// Checks whether the gateway can serve calls.
struct Probe {
    dispatcher: Arc<Dispatcher>,
    auth: Arc<Auth>,
    /// Where the search for a reachable range starts: at the last one found, or where the last search stopped.
    from: Bytes,
    /// The newest timestamp at the last probe.
    newest: Timestamp,
}

impl Probe {
    /// With `reads`, a range must also answer a read.
    async fn run(&mut self, reads: bool) -> Result<(), String> {
        if let Some(store) = &self.auth.store {
            store.users().map_err(|failure| failure.to_string())?;
        }
        if let Some(records) = &self.auth.records {
            let (principals, _) = records.current().map_err(|failure| failure.to_string())?;
            if principals.directory().signing_keys().next().is_none() {
                return Err("the cluster has no key for logins yet".to_owned());
            }
        }
        let deadline = || Instant::now() + PROBE_TIMEOUT;
        if reads {
            let timestamp = self.dispatcher.timestamp(deadline()).await;
            self.newest = timestamp.map_err(|failure| failure.to_string())?;
        } else {
            self.expect_timestamps()?;
        }
        self.check_unreached_leaders()?;
        let routes = self.reachable_routes(deadline()).await?;
        if !reads && (!routes.is_empty() || self.can_read_any(deadline()).await) {
            return Ok(());
        }
        if routes.is_empty() {
            return Err("no range has a leader that can be reached".to_owned());
        }
        let reads = routes.iter().map(|route| self.read(route, deadline()));
        select_ok(reads).await?;
        if !self.dispatcher.cluster.closed.is_known() {
            return Err("placement has not reported the running restores yet".to_owned());
        }
        Ok(())
    }

    /// Checks that the newest timestamp has advanced. `keep_timestamp_recent` fetches one every second, and each
    /// needs a quorum of placement.
    fn expect_timestamps(&mut self) -> Result<(), String> {
        let newest = self.dispatcher.timestamps.latest_seen();
        if newest > std::mem::replace(&mut self.newest, newest) {
            Ok(())
        } else {
            Err("placement returns no timestamps".to_owned())
        }
    }

    /// Fails if clients are better served by another gateway. Placement's answer may be a second old, so it is compared
    /// with the present streams.
    fn check_unreached_leaders(&self) -> Result<(), String> {
        let Dispatcher { cluster, nodes, .. } = &*self.dispatcher;
        let unreached = cluster.placement.unreached_leaders();
        unreached.into_iter().find(|node_id| !nodes.is_up(*node_id)).map_or(Ok(()), |node_id| {
            Err(format!("this gateway cannot call node {node_id}, which leads ranges; others can"))
        })
    }

    /// Some of the ranges whose leaders can be reached; empty if there are none.
    async fn reachable_routes(&mut self, deadline: Instant) -> Result<Vec<Route>, String> {
        let begin = self.from.clone();
        let (mut has_ranges, mut passed_end) = (false, begin.is_empty());
        for _ in 0..LOOKUPS_MAX {
            let routes = self.dispatcher.routes.lookup_uncached(
                self.from.clone(),
                RANGES_A_LOOKUP,
                deadline,
            );
            let routes = routes.await.map_err(|error| error.to_string())?;
            has_ranges |= !routes.is_empty();
            let end = routes.last().map(|last| last.descriptor.span.end.clone());
            let leads = |node| self.dispatcher.nodes.is_up(node);
            let served = routes.into_iter().filter(|route| route.leader().is_some_and(leads));
            let served: Vec<Route> = served.take(READS_MAX).collect();
            if let Some(first) = served.first() {
                self.from = first.descriptor.span.start.clone().into();
                return Ok(served);
            }
            // After the last range the search continues with the first one, up to where it started.
            self.from = end.unwrap_or_default().into();
            let is_end = self.from.is_empty();
            if passed_end && (is_end || self.from >= begin) {
                break;
            }
            passed_end |= is_end;
        }
        if has_ranges { Ok(Vec::new()) } else { Err("the cluster has no range yet".to_owned()) }
    }

    /// Reads from one of the first ranges, whichever replica leads it.
    async fn can_read_any(&self, deadline: Instant) -> bool {
        let routes =
            self.dispatcher.routes.lookup_uncached(Bytes::new(), READS_MAX as u32, deadline);
        let routes = routes.await.unwrap_or_default();
        !routes.is_empty()
            && select_ok(routes.iter().map(|route| self.read(route, deadline))).await.is_ok()
    }

    /// Reads a key that is hardly ever written: the one just after the range's start.
    fn read(&self, route: &Route, deadline: Instant) -> BoxFuture<'static, Result<(), String>> {
        let mut key = route.descriptor.span.start.clone();
        key.push(0);
        let dispatcher = Arc::clone(&self.dispatcher);
        async move {
            let operation = Operation::get(vec![key.into()]);
            let mut execution = Execution::new(Instant::now(), deadline, false);
            execution.priority = Priority::System;
            match dispatcher.execute(&operation, execution).await {
                // A restore may close all keys for hours, and is watched through the gateways.
                Ok(_) | Err(Failure::PrefixClosed { .. }) => Ok(()),
                Err(failure) => Err(failure.to_string()),
            }
        }
        .boxed()
    }
}

/// Fetches a timestamp every second. While placement is unavailable, the newest timestamp stays as it is.
pub fn keep_timestamp_recent(dispatcher: Arc<Dispatcher>, tasks: &Tasks) {
    tasks.every(TIMESTAMP_PERIOD, move || fetch_timestamp(Arc::clone(&dispatcher)));
}

async fn fetch_timestamp(dispatcher: Arc<Dispatcher>) {
    let deadline = Instant::now() + TIMESTAMP_TIMEOUT;
    match dispatcher.timestamps.get(deadline).await {
        Ok(timestamp) => {
            let seconds = timestamp.physical_ms() / 1000;
            let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
            metrics::RECENT_TIMESTAMP.set(seconds);
        }
        Err(error) => tracing::debug!(%error, "could not fetch a timestamp"),
    }
}
