//! The public `Diagnostics` service: fetches the reports of single processes.
//!
//! Owns: how many are fetched at a time. Must not know: what they contain. Invariants: no call needs placement's
//! leader; the gateway connects only to processes that it already knows, never to an address of the caller's choice.

use super::deadline;
use crate::auth::Authorized;
use crate::nodes::{NodeChannel, Nodes};
use rangedb_placement_client::PlacementClient;
use rangedb_proto::internal::v1::InspectRequest;
use rangedb_proto::internal::v1::inspection_client::InspectionClient;
use rangedb_proto::v1::diagnostics_server::{Diagnostics, DiagnosticsServer};
use rangedb_proto::v1::inspect_process_request::Process;
use rangedb_proto::v1::{
    InspectProcessRequest, InspectProcessResponse, ListProcessesRequest, ListProcessesResponse,
};
use rangedb_service::inspection::Inspector;
use rangedb_types::NodeId;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout_at;
use tonic::{Request, Response, Status};

/// Reports with details that are fetched at a time; further calls wait. Each has at most 4 MiB.
const DETAILED_REPORTS_MAX: usize = 16;
/// Time limit of a call without a deadline.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);

pub struct DiagnosticsService {
    inspector: Arc<Inspector>,
    placement: Arc<PlacementClient>,
    nodes: Arc<Nodes>,
    detailed_reports: Semaphore,
}

impl DiagnosticsService {
    #[must_use]
    pub fn server(
        inspector: Arc<Inspector>,
        placement: Arc<PlacementClient>,
        nodes: Arc<Nodes>,
    ) -> DiagnosticsServer<Self> {
        let detailed_reports = Semaphore::new(DETAILED_REPORTS_MAX);
        DiagnosticsServer::new(Self { inspector, placement, nodes, detailed_reports })
    }

    fn channel(&self, process: &Process) -> Option<NodeChannel> {
        match process {
            Process::PlacementAddress(address) => self.placement.known_member_channel(address),
            Process::NodeId(id) => self.nodes.get(NodeId(*id)).map(|node| node.channel()),
        }
    }

    async fn report(&self, request: InspectProcessRequest) -> Result<String, Status> {
        let InspectProcessRequest { process, details } = request;
        let _permit = if details { self.detailed_reports.acquire().await.ok() } else { None };
        let Some(process) = process else { return self.inspector.report_json(details).await };
        let unknown = || Status::not_found("the gateway does not know this process");
        let mut rpc = InspectionClient::new(self.channel(&process).ok_or_else(unknown)?);
        let response = rpc.inspect(InspectRequest { details }).await.map_err(|status| {
            // A refusal by the process must not look like a refusal of the administrator.
            let cause = std::iter::successors(status.source(), |error| (*error).source()).last();
            Status::unavailable(
                cause.map_or_else(|| status.message().to_owned(), ToString::to_string),
            )
        })?;
        Ok(response.into_inner().report)
    }
}

#[tonic::async_trait]
impl Diagnostics for DiagnosticsService {
    async fn list_processes(
        &self,
        request: Request<ListProcessesRequest>,
    ) -> Result<Response<ListProcessesResponse>, Status> {
        Authorized::check(request)?;
        let address = |id: NodeId| Some((id.get(), self.nodes.get(id)?.address().to_owned()));
        Ok(Response::new(ListProcessesResponse {
            placement_addresses: self.placement.known_members(),
            node_addresses: self.nodes.ids().into_iter().filter_map(address).collect(),
        }))
    }

    async fn inspect_process(
        &self,
        request: Request<InspectProcessRequest>,
    ) -> Result<Response<InspectProcessResponse>, Status> {
        let request = Authorized::check(request)?;
        let deadline = deadline::for_call(request.metadata(), INSPECT_TIMEOUT)?;
        let report = timeout_at(deadline, self.report(request.into_inner())).await;
        let report = report.map_err(|_| Status::unavailable("no response in time"))??;
        Ok(Response::new(InspectProcessResponse { report }))
    }
}
