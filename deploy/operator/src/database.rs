//! The calls to the database, as its administrator and through the Service of its gateways.

use futures::{StreamExt as _, stream};
use rangedb_diagnosis::{
    Addressee, ClusterFacts, ServerKind, Survey, SurveyedProcess, cluster_facts,
};
use rangedb_grpc::{Endpoint, MESSAGE_BYTES_MAX, ProcessKind, Security};
use rangedb_proto::v1::ListProcessesRequest;
use rangedb_proto::v1::admin_client::AdminClient;
use rangedb_proto::v1::diagnostics_client::DiagnosticsClient;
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
    call_within(CALL_TIMEOUT, call).await
}

async fn call_within<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    match tokio::time::timeout(limit, call).await {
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

    /// Of the gateways it has only the one that responds: their Deployment tells whether the others are ready.
    pub async fn survey(&self) -> Survey {
        let (taken, channel) = (SystemTime::now(), self.channel());
        let gateway = inspect(&channel, Addressee::gateway(&self.address)).await;
        let channel = gateway.report.as_ref().map_err(Clone::clone).and(channel);
        let cluster = async { ask_placement(channel.clone()?).await }.await;
        let mut listed = Vec::new();
        if let Ok(cluster) = &cluster {
            listed = Addressee::listed_by_placement(cluster);
        } else if let Ok(channel) = &channel {
            let mut rpc = DiagnosticsClient::new(channel.clone());
            let known = call(rpc.list_processes(ListProcessesRequest {})).await;
            listed = Addressee::listed_by_gateway(&known.unwrap_or_default());
            listed.retain(|it| it.kind == ServerKind::Placement);
        }
        let calls = stream::iter(listed).map(|addressee| inspect(&channel, addressee));
        let mut processes: Vec<_> = calls.buffered(CALLS_MAX).collect().await;
        processes.push(gateway);
        Survey { taken, cluster, processes, cut_off: Vec::new() }
    }
}

async fn ask_placement(channel: Channel) -> Result<ClusterFacts, String> {
    let mut rpc = AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    macro_rules! ask {
        ($method:ident, $request:expr, $limit:expr) => {
            call_within($limit, rpc.$method($request)).await?
        };
    }
    Ok(cluster_facts!(ask, CALL_TIMEOUT, CALL_TIMEOUT, 0))
}

async fn inspect(channel: &Result<Channel, String>, addressee: Addressee) -> SurveyedProcess {
    let (request, asked) = (addressee.request(false), SystemTime::now());
    let answer =
        async { call(DiagnosticsClient::new(channel.clone()?).inspect_process(request)).await };
    let report = answer.await.map(|answer| answer.report);
    addressee.with_answer(asked, SystemTime::now(), report)
}
