//! Takes the surveys of the console, as `admin doctor` does. One is taken at a time, however many consoles are open.

use crate::api::inspection::KnownProcesses;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use rangedb_diagnosis::{Addressee, ClusterFacts, Survey, SurveyedProcess, cluster_facts};
use rangedb_host::{Tasks, wall_time};
use rangedb_placement_client::{AdminRpc, PlacementClient, PlacementError};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a finished survey answers further requests.
const SHARED_FOR: Duration = Duration::from_secs(1);
/// Time limits for finding placement's leader, and for all calls to it.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit of a report. A frozen process delays every survey by this much.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Processes that are asked at a time.
const CALLS_MAX: usize = 64;
/// Longer bounds of ranges are cut.
const BOUND_BYTES_MAX: usize = 128;

/// Receives a survey when it is finished.
type SharedSurvey = watch::Receiver<Option<Arc<Survey>>>;

pub struct Surveyor {
    placement: Arc<PlacementClient>,
    processes: Arc<KnownProcesses>,
    /// The advertised address of this gateway.
    address: String,
    tasks: Tasks,
    /// Set while a survey is taken, and for [`SHARED_FOR`] afterwards.
    current: Mutex<Option<SharedSurvey>>,
}

impl Surveyor {
    pub fn new(
        placement: Arc<PlacementClient>,
        processes: Arc<KnownProcesses>,
        address: String,
        tasks: Tasks,
    ) -> Arc<Self> {
        Arc::new(Self { placement, processes, address, tasks, current: Mutex::new(None) })
    }

    /// A survey that is being taken or has just been finished. `None` if the gateway stops.
    pub async fn survey(self: &Arc<Self>) -> Option<Arc<Survey>> {
        let mut shared = self.current.lock().get_or_insert_with(|| self.start_survey()).clone();
        let finished = shared.wait_for(Option::is_some).await.ok()?;
        Option::clone(&finished)
    }

    /// The survey has a task of its own, so that it does not end with the request that caused it.
    fn start_survey(self: &Arc<Self>) -> SharedSurvey {
        let ((sender, receiver), this) = (watch::channel(None), Arc::clone(self));
        self.tasks.run(async move {
            let survey = this.take_survey().await;
            sender.send_replace(Some(Arc::new(survey)));
            tokio::time::sleep(SHARED_FOR).await;
            *this.current.lock() = None;
        });
        receiver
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
        let calls: Vec<_> = addressees.into_iter().map(|it| self.inspect(it)).collect();
        let mut processes: Vec<SurveyedProcess> =
            stream::iter(calls).buffer_unordered(CALLS_MAX).collect().await;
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

    async fn inspect(&self, addressee: Addressee) -> SurveyedProcess {
        let (asked, deadline) = (wall_time(), Instant::now() + REPORT_TIMEOUT);
        let report = self.processes.report(addressee.request(false), deadline).await;
        addressee.with_answer(asked, wall_time(), report.map_err(|it| it.message().to_owned()))
    }
}
