//! Reports the wait-for edges of this node to the detector.

use super::WaitForEdges;
use super::{first_range, transactions_of};
use crate::execution::LocalReplicas;
use crate::execution::state::ExecutionStates;
use parking_lot::Mutex;
use rangedb_multiraft::transport::{AddressBook, NodeIdentity};
use rangedb_placement_client::{PlacementClient, PlacementRpc};
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_proto::internal::v1::{DeadlockFound, LookupRangesRequest, WaitForEdge, WaitForReport};
use rangedb_types::distance::{ANSWER_TIMEOUT_MIN, FIRST_ANSWER_TIMEOUT_MIN};
use rangedb_types::{NodeId, Timestamp};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Timeout for finding the detector and connecting to it.
const FIND_TIMEOUT: Duration = FIRST_ANSWER_TIMEOUT_MIN.saturating_add(ANSWER_TIMEOUT_MIN);
/// The shorter timeout for connecting to a detector that the local replica of the first range has named. That replica
/// may be outdated, so the next attempt asks placement.
const LOCAL_TIMEOUT: Duration = Duration::from_millis(200);
/// Pause before reconnecting to the detector.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The stream to the deadlock detector is closed once this node has had no wait-for edges for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of reports that wait to be sent.
const REPORTS_MAX: usize = 64;

type Edge = (Timestamp, Timestamp);

/// The wait-for edges of this node.
#[derive(Default)]
pub struct WaitForReporter {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The number of calls that wait along each edge.
    edges: HashMap<Edge, usize>,
    /// Edges that the current stream has not reported yet: true if added, false if removed.
    unsent: HashMap<Edge, bool>,
}

impl WaitForEdges for WaitForReporter {
    fn add(&self, waiter: Timestamp, holder: Timestamp) {
        let mut state = self.state.lock();
        let count = state.edges.entry((waiter, holder)).or_default();
        *count += 1;
        if *count == 1 {
            state.unsent.insert((waiter, holder), true);
            self.changed.notify_one();
        }
    }

    fn remove(&self, waiter: Timestamp, holder: Timestamp) {
        let mut state = self.state.lock();
        let Some(count) = state.edges.get_mut(&(waiter, holder)) else { return };
        *count -= 1;
        if *count == 0 {
            state.edges.remove(&(waiter, holder));
            state.unsent.insert((waiter, holder), false);
            self.changed.notify_one();
        }
    }
}

/// Finds the detector, connects to it, and aborts the victims it names.
pub struct DetectorClient {
    pub identity: NodeIdentity,
    pub replicas: Arc<dyn LocalReplicas>,
    pub placement: Arc<PlacementClient>,
    pub addresses: Arc<AddressBook>,
    pub states: Arc<ExecutionStates>,
}

impl WaitForReporter {
    /// Reports edges to the current detector.
    pub async fn run(self: Arc<Self>, client: DetectorClient) {
        loop {
            self.changed.notified().await;
            let mut asks_replica = true;
            while !self.state.lock().edges.is_empty() {
                if let Err(why) = self.run_stream(&client, &mut asks_replica).await {
                    tracing::debug!(why, "lost the stream to the deadlock detector");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
            self.state.lock().unsent.clear();
        }
    }

    /// Reports edges on one stream, beginning with all of them, until the stream fails or is idle. `source` says where
    /// to look up the detector. If connecting fails, the next attempt uses the other source.
    async fn run_stream(
        &self,
        client: &DetectorClient,
        asks_replica: &mut bool,
    ) -> Result<(), String> {
        let (reports, outgoing) = mpsc::channel(REPORTS_MAX);
        // Attempts alternate between the local replica and placement as the source of the leader. A local replica
        // notices an election earlier than placement; placement learns of every one.
        *asks_replica = !*asks_replica;
        let mut found = client.open(!*asks_replica, outgoing).await?;
        *asks_replica = true;
        let mut first = true;
        loop {
            if let Some(report) = self.report(client.identity.node_id, std::mem::take(&mut first)) {
                reports.send(report).await.map_err(|_| "the stream ended".to_owned())?;
            }
            tokio::select! {
                () = self.changed.notified() => {}
                () = tokio::time::sleep(IDLE_TIMEOUT) => {
                    if self.state.lock().edges.is_empty() {
                        return Ok(());
                    }
                }
                deadlock = found.message() => match deadlock {
                    Ok(Some(deadlock)) => client.abort_victim(&deadlock.cycle),
                    Ok(None) => return Err("the stream ended".to_owned()),
                    Err(status) => return Err(status.message().to_owned()),
                },
            }
        }
    }

    /// The changes since the last report. The first report of a stream contains all edges.
    fn report(&self, node_id: NodeId, first: bool) -> Option<WaitForReport> {
        let mut state = self.state.lock();
        let unsent = std::mem::take(&mut state.unsent);
        let mut report = WaitForReport { node_id: node_id.get(), ..WaitForReport::default() };
        let wire = |(waiter, holder): &Edge| WaitForEdge { waiter: waiter.0, holder: holder.0 };
        if first {
            report.added = state.edges.keys().map(wire).collect();
            return Some(report);
        }
        for (edge, added) in &unsent {
            if *added { report.added.push(wire(edge)) } else { report.removed.push(wire(edge)) }
        }
        (!unsent.is_empty()).then_some(report)
    }
}

impl DetectorClient {
    /// Opens a stream to the detector.
    async fn open(
        &self,
        asks_replica: bool,
        reports: mpsc::Receiver<WaitForReport>,
    ) -> Result<Streaming<DeadlockFound>, String> {
        let local = first_range(&*self.replicas).and_then(|replica| replica.leader());
        let hint = local.map(|leader| leader.node_id).filter(|_| asks_replica);
        let limit = if hint.is_some() { LOCAL_TIMEOUT } else { FIND_TIMEOUT };
        let opened = tokio::time::timeout(limit, async {
            let node = match hint {
                Some(node) => node,
                None => self.leader_by_placement().await?,
            };
            let address =
                self.addresses.get(node).ok_or("the address of the detector is unknown")?;
            let endpoint = self.addresses.endpoint(&address).map_err(|error| error.to_string())?;
            let channel = endpoint.connect().await.map_err(|error| error.to_string())?;
            let mut rpc = NodeClient::with_interceptor(channel, self.identity.destination_of(node));
            let opened = rpc.detect_deadlocks(ReceiverStream::new(reports)).await;
            Ok(opened.map_err(|status| status.message().to_owned())?.into_inner())
        });
        opened.await.map_err(|_| "timed out while connecting to the detector".to_owned())?
    }

    /// The leader of the first range, according to placement.
    async fn leader_by_placement(&self) -> Result<NodeId, String> {
        let lookup = |mut rpc: PlacementRpc| async move {
            rpc.lookup_ranges(LookupRangesRequest { limit: 1, ..Default::default() }).await
        };
        let found = self.placement.call(lookup, Instant::now() + FIND_TIMEOUT).await;
        let routes = found.map_err(|error| error.to_string())?.routes;
        let route = routes.into_iter().next().ok_or("there is no first range")?;
        let leader = route.leader_replica_id;
        let replicas = route.range.map(|range| range.replicas).unwrap_or_default();
        let replica = replicas.iter().find(|replica| replica.replica_id == leader);
        Ok(NodeId(replica.ok_or("the first range has no leader")?.node_id))
    }

    /// Aborts the first transaction of the cycle, wherever it waits on this node.
    fn abort_victim(&self, cycle: &[u64]) {
        let cycle = transactions_of(cycle.iter().copied().map(Timestamp));
        if let Some(victim) = cycle.first() {
            self.states.for_each(|state| state.waiters.abort(*victim, &cycle));
        }
    }
}
