//! Fetches the reports of single processes.
//!
//! Invariants: no call needs placement's leader; the gateway connects only to processes that it already knows, never to
//! an address of the caller's choice.

use rangedb_gateway_core::nodes::{NodeChannel, Nodes};
use rangedb_placement_client::PlacementClient;
use rangedb_proto::internal::v1::InspectRequest;
use rangedb_proto::internal::v1::inspection_client::InspectionClient;
use rangedb_proto::v1::inspect_process_request::Process;
use rangedb_proto::v1::{InspectProcessRequest, ListProcessesResponse};
use rangedb_service::inspection::Inspector;
use rangedb_types::NodeId;
use std::error::Error;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// Reports with details that are fetched at a time; further calls wait. Each has at most 4 MiB.
const DETAILED_REPORTS_MAX: usize = 16;

/// This gateway, and the placement members and storage nodes that it knows.
pub struct KnownProcesses {
    own: Arc<Inspector>,
    placement: Arc<PlacementClient>,
    nodes: Arc<Nodes>,
    detailed_reports: Semaphore,
}

impl KnownProcesses {
    pub fn new(
        own: Arc<Inspector>,
        placement: Arc<PlacementClient>,
        nodes: Arc<Nodes>,
    ) -> Arc<Self> {
        let detailed_reports = Semaphore::new(DETAILED_REPORTS_MAX);
        Arc::new(Self { own, placement, nodes, detailed_reports })
    }

    /// The members and nodes as the gateway last received them.
    pub fn list(&self) -> ListProcessesResponse {
        let address = |id: NodeId| Some((id.get(), self.nodes.get(id)?.address().to_owned()));
        ListProcessesResponse {
            placement_addresses: self.placement.known_members(),
            node_addresses: self.nodes.ids().into_iter().filter_map(address).collect(),
        }
    }

    /// The report of a process, as JSON.
    /// NOT_FOUND if the gateway does not know the process, UNAVAILABLE if it does not respond.
    pub async fn report(
        &self,
        request: InspectProcessRequest,
        deadline: Instant,
    ) -> Result<String, Status> {
        let report = timeout_at(deadline, self.fetch(request)).await;
        report.map_err(|_| Status::unavailable("no response in time"))?
    }

    fn channel(&self, process: &Process) -> Option<NodeChannel> {
        match process {
            Process::PlacementAddress(address) => self.placement.known_member_channel(address),
            Process::NodeId(id) => self.nodes.get(NodeId(*id)).map(|node| node.channel()),
        }
    }

    async fn fetch(&self, request: InspectProcessRequest) -> Result<String, Status> {
        let InspectProcessRequest { process, details } = request;
        let _permit = if details { self.detailed_reports.acquire().await.ok() } else { None };
        let Some(process) = process else { return self.own.report_json(details).await };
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
