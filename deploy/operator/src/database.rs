//! The calls to the database, as its administrator and through the Service of its gateways.
//!
//! Owns: the limits of time and concurrency. Must not know: Kubernetes, or what the answers mean. Invariant: a process
//! that does not respond is part of a survey, not an error.

use futures::{StreamExt as _, stream};
use rangedb_diagnosis::{ClusterFacts, ServerKind, Survey, SurveyedProcess};
use rangedb_grpc::{Endpoint, MESSAGE_BYTES_MAX, ProcessKind, Security};
use rangedb_proto::v1::admin_client::AdminClient;
use rangedb_proto::v1::diagnostics_client::DiagnosticsClient;
use rangedb_proto::v1::inspect_process_request::Process;
use rangedb_proto::v1::{self as wire, RangeStatus};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use tonic::transport::Channel;
use tonic::{Response, Status};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Processes that are asked at a time.
const CALLS_MAX: usize = 16;

pub struct Database {
    pub address: String,
    pub endpoint: Endpoint,
    pub certs_dir: Option<PathBuf>,
}

/// The answer, or why there is none.
pub async fn call<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, String> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => {
            let causes =
                std::iter::successors(std::error::Error::source(&status), |it| it.source());
            Err(causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string))
        }
        Err(_) => Err("no response in time".to_owned()),
    }
}

impl Database {
    /// A new connection each time, so that the Service chooses a gateway that is ready. The certificates may appear
    /// later than the operator, and are renewed while it runs.
    fn channel(&self) -> Result<Channel, String> {
        let security = self.certs_dir.as_deref().map(Security::of_client).transpose();
        let security = security.map_err(|error| error.to_string())?.unwrap_or_default();
        Ok(self.endpoint.clone().with_security(&security, ProcessKind::Gateway).connect_lazy())
    }

    pub fn admin(&self) -> Result<AdminClient<Channel>, String> {
        self.channel().map(AdminClient::new)
    }

    /// Of the gateways it has only the one that responds: their certificates do not name single pods.
    pub async fn survey(&self) -> Survey {
        let (taken, channel) = (SystemTime::now(), self.channel());
        let gateway = inspect(&channel, ServerKind::Gateway, 0, self.address.clone()).await;
        let channel = gateway.report.as_ref().map_err(Clone::clone).and(channel);
        let cluster = async { cluster_facts(channel.clone()?).await }.await;
        let mut listed = Vec::new();
        if let Ok(ClusterFacts { status, .. }) = &cluster {
            let members = status.placement.iter().map(|it| (it.id, it.address.clone()));
            listed.extend(members.map(|(id, at)| (ServerKind::Placement, id, at)));
            listed.extend(
                status.nodes.iter().map(|it| (ServerKind::Node, it.node_id, it.address.clone())),
            );
        } else if let Ok(channel) = &channel {
            let mut rpc = DiagnosticsClient::new(channel.clone());
            let known = call(rpc.list_processes(wire::ListProcessesRequest {})).await;
            let members = known.unwrap_or_default().placement_addresses;
            listed.extend(members.into_iter().map(|at| (ServerKind::Placement, 0, at)));
        }
        let calls = stream::iter(listed).map(|(kind, id, at)| inspect(&channel, kind, id, at));
        let mut processes: Vec<_> = calls.buffered(CALLS_MAX).collect().await;
        processes.push(gateway);
        Survey { taken, cluster, processes, cut_off: Vec::new() }
    }
}

async fn cluster_facts(channel: Channel) -> Result<ClusterFacts, String> {
    let mut rpc = AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let mut facts = ClusterFacts {
        status: call(rpc.cluster_status(wire::ClusterStatusRequest {})).await?,
        upgrade: call(rpc.get_upgrade(wire::GetUpgradeRequest {})).await?,
        settings: call(rpc.list_config(wire::ListConfigRequest {})).await?.settings,
        holds: call(rpc.list_holds(wire::ListHoldsRequest {})).await?.holds,
        ..ClusterFacts::default()
    };
    let mut next = Some(wire::ListRangesRequest::default());
    while let Some(request) = next {
        let page = call(rpc.list_ranges(request)).await?;
        next = page
            .more
            .then(|| wire::ListRangesRequest { start: page.next_start, ..Default::default() });
        facts.ranges.extend(page.ranges.into_iter().map(|range| RangeStatus {
            start: Default::default(),
            end: Default::default(),
            ..range
        }));
    }
    Ok(facts)
}

async fn inspect(
    channel: &Result<Channel, String>,
    kind: ServerKind,
    id: u64,
    address: String,
) -> SurveyedProcess {
    let process = match kind {
        ServerKind::Placement => Some(Process::PlacementAddress(address.clone())),
        ServerKind::Node => Some(Process::NodeId(id)),
        ServerKind::Gateway => None,
    };
    let asked = SystemTime::now();
    let report = async {
        let request = wire::InspectProcessRequest { process, details: false };
        let answer =
            call(DiagnosticsClient::new(channel.clone()?).inspect_process(request)).await?;
        serde_json::from_str(&answer.report).map_err(|error| format!("invalid report: {error}"))
    };
    let report = report.await;
    let answered = SystemTime::now();
    SurveyedProcess { kind, id, address, is_discovered: false, asked, answered, report }
}
