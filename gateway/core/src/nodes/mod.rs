//! The storage nodes that placement lists, and the connections to them.
//!
//! Invariants: connections exist exactly for the listed nodes; every call names the cluster and the node it is meant
//! for, so that another process at the same address refuses it.

mod bulk_write;
mod connection;
mod large;
mod liveness;
mod pending;
mod round_trip;
mod waiter;

pub use crate::admission::CallerId;
pub use bulk_write::BulkWrite;
pub use connection::Connection;
pub(crate) use pending::ATTEMPT_ROUND_TRIPS;
pub use pending::{SMALL_ANSWER_BYTES_MAX, Submission};
pub use round_trip::is_as_near;
pub use waiter::RequestOutcome;

use connection::ConnectionTarget;
use large::LargeConnections;
use parking_lot::{Mutex, RwLock};
use rangedb_host::{Tasks, boxed};
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::{DataRequests, DataResponses, NodeAddresses};
use rangedb_service::grpc::{self, InvalidAddress, PeerChannel, ProcessKind, Security};
use rangedb_service::server::DirectCalls;
use rangedb_types::{ClusterId, NodeId};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;

/// A connection to one storage node, which adds the node's id to every call.
pub type NodeChannel = InterceptedService<PeerChannel, Destination>;

/// One storage node.
pub struct Node {
    address: String,
    connections: Vec<Arc<Connection>>,
    /// `None` for the node of this process.
    large: Option<LargeConnections>,
    next: AtomicUsize,
    /// For rare unary calls; connects on first use.
    channel: NodeChannel,
    round_trip: Mutex<Option<Duration>>,
    cancel: CancellationToken,
}

impl Node {
    pub fn address(&self) -> &str {
        &self.address
    }

    pub fn channel(&self) -> NodeChannel {
        self.channel.clone()
    }
}

/// All storage nodes listed by placement.
pub struct Nodes {
    by_id: RwLock<HashMap<NodeId, Arc<Node>>>,
    /// The longest of their round trips, which every call reads.
    longest_micros: AtomicU64,
    stall_timeout: Duration,
    connections_per_node: usize,
    security: Security,
    tasks: Tasks,
}

impl Nodes {
    pub fn new(
        stall_timeout: Duration,
        connections_per_node: usize,
        security: Security,
        tasks: Tasks,
    ) -> Arc<Self> {
        let (by_id, longest_micros) = Default::default();
        Arc::new(Self {
            by_id,
            longest_micros,
            stall_timeout,
            connections_per_node,
            security,
            tasks,
        })
    }

    /// The node, if placement lists it.
    pub fn get(&self, node: NodeId) -> Option<Arc<Node>> {
        self.by_id.read().get(&node).cloned()
    }

    /// Queues a request for a node. It ends with `NotSent` if placement does not list that.
    pub fn submit(
        &self,
        node: NodeId,
        mut submission: Submission,
        now: Instant,
    ) -> oneshot::Receiver<RequestOutcome> {
        let (waiter, outcome) = oneshot::channel();
        let Some(listed) = self.get(node) else {
            waiter::complete_all([(waiter, RequestOutcome::NotSent)]);
            return outcome;
        };
        // Requests are spread over the node's connections round robin.
        let mut connection = match listed.connections.as_slice() {
            [only] => only,
            many => &many[listed.next.fetch_add(1, Ordering::Relaxed) % many.len()],
        };
        if let Some(large) = &listed.large {
            let round_trip = listed.round_trip.lock().filter(|it| !is_as_near(*it, Duration::ZERO));
            if let Some(round_trip) = round_trip {
                submission.allow_for(round_trip, now);
            }
            let own = submission.large_transfer().and_then(|it| large.get(it, connection));
            connection = own.unwrap_or(connection);
        }
        connection.submit(submission, waiter, now);
        outcome
    }

    /// All nodes, in no particular order.
    pub fn all(&self) -> Vec<Arc<Node>> {
        self.by_id.read().values().cloned().collect()
    }

    /// The node that placement lists at this address.
    pub fn at_address(&self, address: &str) -> Option<NodeId> {
        self.by_id.read().iter().find(|(_, node)| node.address == address).map(|(id, _)| *id)
    }

    /// The node of this process.
    pub fn local(&self) -> Option<NodeId> {
        self.by_id.read().iter().find(|(_, node)| node.large.is_none()).map(|(id, _)| *id)
    }

    /// The ids of all nodes, in no particular order.
    pub fn ids(&self) -> Vec<NodeId> {
        self.by_id.read().keys().copied().collect()
    }

    /// All connections, with their nodes.
    pub fn connections(&self) -> Vec<(NodeId, Arc<Connection>)> {
        let by_id = self.by_id.read();
        by_id
            .iter()
            .flat_map(|(id, node)| {
                let large = node.large.iter().flat_map(LargeConnections::started);
                node.connections.iter().chain(large).map(|connection| (*id, Arc::clone(connection)))
            })
            .collect()
    }

    /// True if a stream to the node is open.
    pub fn is_up(&self, node: NodeId) -> bool {
        let by_id = self.by_id.read();
        by_id
            .get(&node)
            .is_some_and(|node| node.connections.iter().any(|connection| connection.is_up()))
    }

    /// Replaces the node list; keeps the connections of nodes whose address has not changed.
    pub(crate) fn apply(
        self: &Arc<Self>,
        list: &NodeAddresses,
        cluster_id: ClusterId,
        direct: &DirectCalls,
    ) {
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
        self.update_longest_round_trip(&by_id);
        for (id, address) in listed {
            if by_id.contains_key(&id) {
                continue;
            }
            match self.start_node(address, Destination::node(cluster_id, id), direct) {
                Ok(node) => {
                    tracing::info!(node_id = %id, address, "storage node listed");
                    by_id.insert(id, node);
                }
                Err(error) => {
                    tracing::warn!(node_id = %id, address, %error, "invalid node address")
                }
            }
        }
    }

    fn start_node(
        self: &Arc<Self>,
        address: &str,
        destination: Destination,
        direct: &DirectCalls,
    ) -> Result<Arc<Node>, InvalidAddress> {
        let endpoint =
            grpc::endpoint(address)?.with_security(&self.security, ProcessKind::StorageNode);
        let cancel = self.tasks.cancel.child_token();
        let channel = InterceptedService::new(PeerChannel::new(endpoint.clone()), destination);
        let to = ConnectionTarget {
            address: address.to_owned(),
            endpoint,
            destination,
            direct: direct.clone(),
        };
        let (stall_timeout, tracker, stop) =
            (self.stall_timeout, self.tasks.tracker.clone(), cancel.clone());
        let start = move || {
            let connection = Connection::new(stall_timeout);
            tracker.spawn(boxed(Arc::clone(&connection).run(to.clone(), stop.clone())));
            connection
        };
        let connections = (0..self.connections_per_node).map(|_| start()).collect();
        let is_local = direct.method::<DataRequests, DataResponses>(address).is_some();
        let node = Arc::new(Node {
            address: address.to_owned(),
            connections,
            large: (!is_local).then(|| LargeConnections::new(start)),
            next: AtomicUsize::new(0),
            channel,
            round_trip: Mutex::new(is_local.then_some(Duration::ZERO)),
            cancel: cancel.clone(),
        });
        if !is_local {
            let measuring = boxed(round_trip::measure(Arc::clone(&node), Arc::clone(self)));
            self.tasks.tracker.spawn(cancel.run_until_cancelled_owned(measuring));
        }
        Ok(node)
    }
}
