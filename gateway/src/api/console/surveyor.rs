//! Takes the surveys of the console, as `admin doctor` does. One is taken at a time, however many consoles are open.

use super::events::RecentEvents;
use crate::api::inspection::KnownProcesses;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rangedb_diagnosis::{Addressee, ClusterFacts, Survey, SurveyedProcess, cluster_facts};
use rangedb_gateway_core::unordered::unordered;
use rangedb_host::{Tasks, blocking, wall_time};
use rangedb_placement_client::{AdminRpc, PlacementClient, PlacementError};
use rangedb_proto::v1::ListContendedKeysResponse;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a finished survey answers further requests.
const SHARED_FOR: Duration = Duration::from_secs(1);
/// The same for events, which cost every process its whole recent log.
const EVENTS_SHARED_FOR: Duration = Duration::from_secs(5);
/// Time limits for finding placement's leader, and for all calls to it.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit of a report. A frozen process delays every survey by this much.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Processes that are asked at a time.
const CALLS_MAX: usize = 64;
/// Processes that are asked for their logs at a time.
const LOG_CALLS_MAX: usize = 8;
/// Longer bounds of ranges are cut.
const BOUND_BYTES_MAX: usize = 128;

/// Receives a result when it is finished. It is set during the work, and for a while afterwards.
type SharedResult<T> = Arc<Mutex<Option<watch::Receiver<Option<Arc<T>>>>>>;

pub struct Surveyor {
    placement: Arc<PlacementClient>,
    processes: Arc<KnownProcesses>,
    /// The advertised address of this gateway.
    address: String,
    tasks: Tasks,
    survey: SharedResult<Survey>,
    events: SharedResult<RecentEvents>,
    contended_keys: SharedResult<ListContendedKeysResponse>,
}

impl Surveyor {
    pub fn new(
        placement: Arc<PlacementClient>,
        processes: Arc<KnownProcesses>,
        address: String,
        tasks: Tasks,
    ) -> Arc<Self> {
        let (survey, events, contended_keys) = Default::default();
        Arc::new(Self { placement, processes, address, tasks, survey, events, contended_keys })
    }

    /// A survey that is being taken or has just been finished. `None` if the gateway stops.
    pub async fn survey(self: &Arc<Self>) -> Option<Arc<Survey>> {
        let this = Arc::clone(self);
        let work = async move { this.take_survey().await };
        self.share(&self.survey, SHARED_FOR, Box::pin(work)).await
    }

    /// The events in the logs of the surveyed processes. `None` if the gateway stops.
    pub async fn events(self: &Arc<Self>, survey: Arc<Survey>) -> Option<Arc<RecentEvents>> {
        let this = Arc::clone(self);
        let work = async move { this.collect_events(&survey).await };
        self.share(&self.events, EVENTS_SHARED_FOR, Box::pin(work)).await
    }

    /// The keys with the most conflicts. `None` if the gateway stops.
    pub async fn contended_keys(&self) -> Option<Arc<ListContendedKeysResponse>> {
        let processes = Arc::clone(&self.processes);
        let work = async move { processes.contended_keys(Instant::now() + REPORT_TIMEOUT).await };
        self.share(&self.contended_keys, SHARED_FOR, Box::pin(work)).await
    }

    /// The work has a task of its own, so that it does not end with the request that caused it.
    async fn share<T: Send + Sync + 'static>(
        &self,
        shared: &SharedResult<T>,
        kept_for: Duration,
        work: BoxFuture<'static, T>,
    ) -> Option<Arc<T>> {
        let start = || {
            let ((sender, receiver), shared) = (watch::channel(None), Arc::clone(shared));
            self.tasks.run(async move {
                sender.send_replace(Some(Arc::new(work.await)));
                tokio::time::sleep(kept_for).await;
                *shared.lock() = None;
            });
            receiver
        };
        let mut receiver = shared.lock().get_or_insert_with(start).clone();
        let finished = receiver.wait_for(Option::is_some).await.ok()?;
        Option::clone(&finished)
    }

    async fn collect_events(&self, survey: &Survey) -> RecentEvents {
        let mut calls = Vec::new();
        for server in survey.servers() {
            // The parts of a server have one log.
            let part = survey.processes.iter().find(|it| server.contains(it) && it.report.is_ok());
            let address = server.address().to_owned();
            calls.push(async move { (address, self.log(part).await) });
        }
        let mut logs = unordered(calls.into_iter(), LOG_CALLS_MAX);
        let mut events = RecentEvents::default();
        while let Some((address, log)) = logs.next().await {
            events = blocking(move || events.with_log(&address, log.as_deref())).await;
        }
        events
    }

    async fn log(&self, process: Option<&SurveyedProcess>) -> Option<String> {
        let addressee = process.map(|it| Addressee::new(it.kind, it.id, &it.address))?;
        Some(self.inspect(addressee, true).await.report.ok()?.details?.log)
    }

    async fn take_survey(&self) -> Survey {
        let taken = wall_time();
        let cluster = self.ask_placement().await.map_err(|error| error.to_string());
        let mut addressees = match &cluster {
            Ok(cluster) => Addressee::listed_by_placement(cluster),
            Err(_) => Addressee::listed_by_gateway(&self.processes.list()),
        };
        // Other gateways accept only the logins of users.
        addressees.push(Addressee::gateway(&self.address));
        let calls = addressees.into_iter().map(|it| self.inspect(it, false));
        let mut processes: Vec<SurveyedProcess> = unordered(calls, CALLS_MAX).collect().await;
        processes.sort_by_key(|process| (process.kind, process.id, process.address.clone()));
        Survey { taken, cluster, processes, cut_off: Vec::new() }
    }

    async fn ask_placement(&self) -> Result<ClusterFacts, PlacementError> {
        macro_rules! ask {
            ($method:ident, $request:expr, $deadline:expr) => {{
                let attempt = |mut rpc: AdminRpc| {
                    let request = $request;
                    async move { rpc.$method(request).await }
                };
                self.placement.call_admin(attempt, $deadline).await?
            }};
        }
        let began = Instant::now();
        Ok(cluster_facts!(ask, began + LEADER_TIMEOUT, began + PLACEMENT_TIMEOUT, BOUND_BYTES_MAX))
    }

    async fn inspect(&self, addressee: Addressee, details: bool) -> SurveyedProcess {
        let (asked, deadline) = (wall_time(), Instant::now() + REPORT_TIMEOUT);
        let report = self.processes.report(addressee.request(details), deadline).await;
        addressee.with_answer(asked, wall_time(), report.map_err(|it| it.message().to_owned()))
    }
}
