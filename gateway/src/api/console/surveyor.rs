//! Asks placement and every process for their state, as `admin doctor` does.
//!
//! Owns: the time limits, and how long a survey is shared. Must not know: what the answers mean. Invariants: one survey
//! is taken at a time, however many consoles are open; a process that does not respond is part of the result.

use crate::api::inspection::KnownProcesses;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use rangedb_diagnosis::{ClusterFacts, ServerKind, Survey, SurveyedProcess};
use rangedb_host::Tasks;
use rangedb_placement_client::{AdminRpc, PlacementClient, PlacementError};
use rangedb_proto::v1::inspect_process_request::Process;
use rangedb_proto::v1::{
    ClusterStatusRequest, GetUpgradeRequest, InspectProcessRequest, ListConfigRequest,
    ListHoldsRequest, ListRangesRequest, RangeStatus,
};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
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
/// A process to ask: its kind, id and address.
type Addressee = (ServerKind, u64, String);

pub struct Surveyor {
    placement: Arc<PlacementClient>,
    processes: Arc<KnownProcesses>,
    /// The advertised address of this gateway.
    address: String,
    tasks: Tasks,
    /// Set while a survey is taken, and for [`SHARED_FOR`] afterwards.
    current: Mutex<Option<SharedSurvey>>,
}

/// Calls placement's leader.
macro_rules! ask {
    ($self:ident.$method:ident($request:expr), $deadline:expr) => {{
        let attempt = |mut rpc: AdminRpc| {
            let request = $request;
            async move { rpc.$method(request).await }
        };
        $self.placement.call_admin(attempt, $deadline).await?
    }};
}

impl Surveyor {
    #[must_use]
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
        self.tasks.spawn(|stop| async move {
            let share = async {
                let survey = this.take_survey().await;
                sender.send_replace(Some(Arc::new(survey)));
                tokio::time::sleep(SHARED_FOR).await;
            };
            stop.run_until_cancelled(share).await;
            *this.current.lock() = None;
        });
        receiver
    }

    async fn take_survey(&self) -> Survey {
        let taken = SystemTime::now();
        let cluster = self.ask_placement().await.map_err(|error| error.to_string());
        let mut addressees =
            cluster.as_ref().map_or_else(|_| self.last_known(), listed_by_placement);
        // Other gateways accept only the logins of users.
        addressees.push((ServerKind::Gateway, 0, self.address.clone()));
        let calls: Vec<_> = addressees.into_iter().map(|it| self.inspect(it)).collect();
        let mut processes: Vec<SurveyedProcess> =
            stream::iter(calls).buffer_unordered(CALLS_MAX).collect().await;
        processes.sort_by_key(|process| (process.kind, process.id, process.address.clone()));
        Survey { taken, cluster, processes, cut_off: Vec::new() }
    }

    async fn ask_placement(&self) -> Result<ClusterFacts, PlacementError> {
        let began = Instant::now();
        let deadline = began + PLACEMENT_TIMEOUT;
        let status = ask!(self.cluster_status(ClusterStatusRequest {}), began + LEADER_TIMEOUT);
        let upgrade = ask!(self.get_upgrade(GetUpgradeRequest {}), deadline);
        let settings = ask!(self.list_config(ListConfigRequest {}), deadline).settings;
        let holds = ask!(self.list_holds(ListHoldsRequest {}), deadline).holds;
        let (mut ranges, mut request) = (Vec::new(), ListRangesRequest::default());
        loop {
            let page = ask!(self.list_ranges(request.clone()), deadline);
            ranges.extend(page.ranges.into_iter().map(with_short_bounds));
            if !page.more {
                return Ok(ClusterFacts { status, upgrade, ranges, settings, holds });
            }
            request.start = page.next_start;
        }
    }

    fn last_known(&self) -> Vec<Addressee> {
        let known = self.processes.list();
        let members =
            known.placement_addresses.into_iter().map(|at| (ServerKind::Placement, 0, at));
        let nodes = known.node_addresses.into_iter().map(|(id, at)| (ServerKind::Node, id, at));
        members.chain(nodes).collect()
    }

    async fn inspect(&self, (kind, id, address): Addressee) -> SurveyedProcess {
        let process = match kind {
            ServerKind::Placement => Some(Process::PlacementAddress(address.clone())),
            ServerKind::Node => Some(Process::NodeId(id)),
            ServerKind::Gateway => None,
        };
        let (request, asked) =
            (InspectProcessRequest { process, details: false }, SystemTime::now());
        let report = match self.processes.report(request, Instant::now() + REPORT_TIMEOUT).await {
            Ok(json) => {
                serde_json::from_str(&json).map_err(|error| format!("invalid report: {error}"))
            }
            Err(status) => Err(status.message().to_owned()),
        };
        let answered = SystemTime::now();
        SurveyedProcess { kind, id, address, is_discovered: false, asked, answered, report }
    }
}

fn listed_by_placement(cluster: &ClusterFacts) -> Vec<Addressee> {
    let (members, nodes) = (cluster.status.placement.iter(), cluster.status.nodes.iter());
    let members = members.map(|it| (ServerKind::Placement, it.id, it.address.clone()));
    members.chain(nodes.map(|it| (ServerKind::Node, it.node_id, it.address.clone()))).collect()
}

/// Copies the bounds, which would otherwise keep the whole message in memory.
fn with_short_bounds(range: RangeStatus) -> RangeStatus {
    let cut = |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(BOUND_BYTES_MAX)]);
    let (start, end) = (cut(&range.start), cut(&range.end));
    RangeStatus { start, end, ..range }
}
