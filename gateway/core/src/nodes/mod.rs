//! The storage nodes that placement lists, and the links to them.
//!
//! Owns: the addresses of nodes, and a fixed number of streams to each. Must not know: routes, retries. Invariants:
//! links exist exactly for the listed nodes; every call names the cluster and the node it is meant for, so that
//! another process at the same address refuses it.

mod connection;
mod liveness;
mod pending;
mod queue;
mod waiter;

pub use connection::Link;
pub use pending::{SMALL_ANSWER_BYTES_MAX, Submission};
pub use queue::CallerId;
pub use waiter::{RequestOutcome, RequestWaiter, StreamWaiter, Wakes, oneshot_waiter};

use crate::cluster::feed;
use crate::cluster::feed::Watch;
use crate::metrics::Metrics;
use connection::LinkTarget;
use parking_lot::RwLock;
use rangedb_placement_client::{PlacementClient, PlacementRpc};
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::{NodeAddresses, WatchNodesRequest};
use rangedb_service::grpc::{self, InvalidAddress, PeerChannel, ProcessKind, Security};
use rangedb_service::server::DirectCalls;
use rangedb_types::{ClusterId, NodeId};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::interceptor::InterceptedService;
use tonic::{Response, Status, Streaming};

/// A connection to one storage node, which adds the node's id to every call.
pub type NodeChannel = InterceptedService<PeerChannel, Destination>;

/// Applies the node list that placement sends.
struct AddressWatch {
    nodes: Arc<Nodes>,
    placement: Arc<PlacementClient>,
}

impl Watch for AddressWatch {
    type Message = NodeAddresses;

    const NAME: &'static str = "node addresses";

    async fn open(
        &self,
        mut rpc: PlacementRpc,
    ) -> Result<Response<Streaming<NodeAddresses>>, Status> {
        rpc.watch_nodes(WatchNodesRequest {}).await
    }

    fn receive(&mut self, list: NodeAddresses) {
        // The client has verified the cluster id of the member that sent the list.
        if let Some(cluster_id) = self.placement.cluster_id() {
            self.placement.set_members(&list.placement);
            self.nodes.apply(&list, cluster_id, self.placement.direct_calls());
        }
    }
}

/// One storage node.
pub struct Node {
    address: String,
    links: Vec<Arc<Link>>,
    next: AtomicUsize,
    /// For rare unary calls; connects on first use.
    channel: NodeChannel,
    cancel: CancellationToken,
}

impl Node {
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    #[must_use]
    pub fn channel(&self) -> NodeChannel {
        self.channel.clone()
    }
}

/// All storage nodes listed by placement.
pub struct Nodes {
    by_id: RwLock<HashMap<NodeId, Arc<Node>>>,
    stall_timeout: Duration,
    links_per_node: usize,
    security: Security,
    metrics: Arc<Metrics>,
    tasks: TaskTracker,
    cancel: CancellationToken,
}

impl Nodes {
    #[must_use]
    pub fn new(
        stall_timeout: Duration,
        links_per_node: usize,
        security: Security,
        metrics: Arc<Metrics>,
        tasks: TaskTracker,
        cancel: CancellationToken,
    ) -> Arc<Self> {
        let by_id = RwLock::new(HashMap::new());
        Arc::new(Self { by_id, stall_timeout, links_per_node, security, metrics, tasks, cancel })
    }

    /// The node, if placement lists it.
    #[must_use]
    pub fn get(&self, node: NodeId) -> Option<Arc<Node>> {
        self.by_id.read().get(&node).cloned()
    }

    /// Queues requests for a node. They end with `NotSent` if placement does not list it.
    pub fn submit(
        &self,
        node: NodeId,
        batch: impl IntoIterator<Item = (Submission, RequestWaiter)>,
        now: Instant,
    ) {
        if let Some(listed) = self.get(node) {
            // The links take turns.
            let link = match listed.links.as_slice() {
                [only] => only,
                many => &many[listed.next.fetch_add(1, Ordering::Relaxed) % many.len()],
            };
            return link.submit(batch, now);
        }
        let ended = batch.into_iter().map(|(_, waiter)| (waiter, RequestOutcome::NotSent));
        waiter::complete_all(ended, now);
    }

    /// All nodes, in no particular order.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Node>> {
        self.by_id.read().values().cloned().collect()
    }

    /// The ids of all nodes, in no particular order.
    #[must_use]
    pub fn ids(&self) -> Vec<NodeId> {
        self.by_id.read().keys().copied().collect()
    }

    /// All links, with their nodes.
    #[must_use]
    pub fn links(&self) -> Vec<(NodeId, Arc<Link>)> {
        let by_id = self.by_id.read();
        by_id
            .iter()
            .flat_map(|(id, node)| node.links.iter().map(|link| (*id, Arc::clone(link))))
            .collect()
    }

    /// True if a stream to the node is open.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        let by_id = self.by_id.read();
        by_id.get(&node).is_some_and(|node| node.links.iter().any(|link| link.is_up()))
    }

    /// Follows placement's node list until cancelled. While placement is unavailable, the last list stays in use.
    pub async fn watch(self: Arc<Self>, placement: Arc<PlacementClient>) {
        let cancel = self.cancel.clone();
        let addresses = AddressWatch { nodes: self, placement: Arc::clone(&placement) };
        feed::watch(addresses, &placement, &cancel).await;
    }

    /// Replaces the node list; keeps the links of nodes whose address has not changed.
    fn apply(&self, list: &NodeAddresses, cluster_id: ClusterId, direct: &DirectCalls) {
        let listed: HashMap<NodeId, &str> =
            list.nodes.iter().map(|node| (NodeId(node.node_id), node.address.as_str())).collect();
        let mut by_id = self.by_id.write();
        by_id.retain(|id, node| {
            let stays = listed.get(id).is_some_and(|address| *address == node.address);
            if !stays {
                node.cancel.cancel();
            }
            stays
        });
        for (id, address) in listed {
            if by_id.contains_key(&id) {
                continue;
            }
            match self.start_node(address, Destination::node(cluster_id, id), direct) {
                Ok(node) => {
                    tracing::info!(node_id = %id, address, "storage node listed");
                    by_id.insert(id, Arc::new(node));
                }
                Err(error) => {
                    tracing::warn!(node_id = %id, address, %error, "invalid node address")
                }
            }
        }
    }

    fn start_node(
        &self,
        address: &str,
        destination: Destination,
        direct: &DirectCalls,
    ) -> Result<Node, InvalidAddress> {
        let endpoint =
            grpc::endpoint(address)?.with_security(&self.security, ProcessKind::StorageNode);
        let cancel = self.cancel.child_token();
        let channel = InterceptedService::new(PeerChannel::new(endpoint.clone()), destination);
        let to = LinkTarget {
            address: address.to_owned(),
            endpoint,
            destination,
            direct: direct.clone(),
        };
        let start_link = |_| {
            let link = Link::new(self.stall_timeout, Arc::clone(&self.metrics));
            self.tasks.spawn(Arc::clone(&link).run(to.clone(), cancel.clone()));
            link
        };
        let links = (0..self.links_per_node).map(start_link).collect();
        Ok(Node { address: to.address, links, next: AtomicUsize::new(0), channel, cancel })
    }
}
