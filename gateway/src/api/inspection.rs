//! Fetches the reports of single processes, and the contended keys of all nodes.
//!
//! Invariants: no call needs placement's leader; the gateway connects only to processes that it already knows, never to
//! an address of the caller's choice.

use bytes::Bytes;
use futures::StreamExt as _;
use rangedb_gateway_core::nodes::{NodeChannel, Nodes};
use rangedb_gateway_core::unordered::unordered;
use rangedb_placement_client::PlacementClient;
use rangedb_proto::internal::v1::InspectRequest;
use rangedb_proto::internal::v1::inspection_client::InspectionClient;
use rangedb_proto::v1::inspect_process_request::Process;
use rangedb_proto::v1::{
    ContendedKey, InspectProcessRequest, ListContendedKeysRequest, ListContendedKeysResponse,
    ListProcessesResponse,
};
use rangedb_service::inspection::Inspector;
use rangedb_types::NodeId;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// Reports with details that are fetched at a time; further calls wait. Each has at most 4 MiB.
const DETAILED_REPORTS_MAX: usize = 16;
/// Nodes that are asked for their contended keys at a time.
const NODE_CALLS_MAX: usize = 64;
const CONTENDED_KEYS_MAX: usize = 10;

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

    /// The keys with the most conflicts, on all nodes that respond by the deadline. The caller must be allowed to read
    /// all keys.
    pub async fn contended_keys(&self, deadline: Instant) -> ListContendedKeysResponse {
        let ask = |id| async move { (id, self.contended_keys_of(id, deadline).await) };
        let mut answers = unordered(self.nodes.ids().into_iter().map(ask), NODE_CALLS_MAX);
        let (mut reported, mut missing_node_ids) = (Vec::new(), Vec::new());
        while let Some((id, answer)) = answers.next().await {
            match answer {
                Some(keys) => reported.extend(keys),
                None => missing_node_ids.push(id.get()),
            }
        }
        missing_node_ids.sort_unstable();
        ListContendedKeysResponse { keys: most_contended(reported), missing_node_ids }
    }

    async fn contended_keys_of(&self, id: NodeId, deadline: Instant) -> Option<Vec<ContendedKey>> {
        let mut rpc = InspectionClient::new(self.nodes.get(id)?.channel());
        let call = rpc.list_contended_keys(ListContendedKeysRequest {});
        Some(timeout_at(deadline, call).await.ok()?.ok()?.into_inner().keys)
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

/// Every node that has led a key reports a part of its conflicts.
fn most_contended(reported: Vec<ContendedKey>) -> Vec<ContendedKey> {
    let mut sums = BTreeMap::<Bytes, u64>::new();
    for ContendedKey { key, conflicts } in reported {
        let sum = sums.entry(key).or_default();
        *sum = sum.saturating_add(conflicts);
    }
    let mut keys: Vec<_> =
        sums.into_iter().map(|(key, conflicts)| ContendedKey { key, conflicts }).collect();
    keys.sort_by_key(|it| Reverse(it.conflicts));
    keys.truncate(CONTENDED_KEYS_MAX);
    keys
}
