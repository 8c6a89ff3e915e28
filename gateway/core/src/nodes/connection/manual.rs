//! A connection without a network, for tests that play the storage node: they take the requests, and determine their
//! outcomes.

use super::{Connection, complete_all, drain};
use crate::nodes::{Node, Nodes, RequestOutcome};
use rangedb_host::Tasks;
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::DataRequest;
use rangedb_service::grpc::{self, PeerChannel, Security};
use rangedb_types::NodeId;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;

const STALL_TIMEOUT: Duration = Duration::from_secs(60);

impl Connection {
    pub fn manual() -> Arc<Self> {
        Self::new(STALL_TIMEOUT)
    }

    /// The requests submitted since the last call. From here on they count as sent.
    pub fn take_sent(&self) -> Vec<DataRequest> {
        drain(&mut self.state.lock(), Instant::now())
    }

    /// Ends a request, unless it has ended already.
    pub fn end(&self, tag: u64, outcome: RequestOutcome) {
        let pending = self.state.lock().table.remove(tag);
        complete_all(pending.map(|pending| (pending.waiter, outcome)));
    }
}

impl Nodes {
    /// Makes a node count as connected, at this distance.
    pub fn set_round_trip(&self, node: NodeId, round_trip: Duration) {
        let node = self.get(node).expect("the node is listed");
        node.connections.iter().for_each(|it| it.state.lock().up = true);
        *node.round_trip.lock() = Some(round_trip);
    }

    /// Storage nodes with one connection each. Their channel, for calls that transactions do not make, never connects.
    pub fn manual<'a>(
        listed: impl IntoIterator<Item = (NodeId, &'a Arc<Connection>)>,
    ) -> Arc<Self> {
        let channel = PeerChannel::new(grpc::endpoint("unused.invalid:1").expect("an address"));
        let nodes = Self::new(STALL_TIMEOUT, 1, Security::default(), Tasks::default());
        let listed = listed.into_iter().map(|(node, connection)| {
            let listed = Node {
                address: String::new(),
                connections: vec![Arc::clone(connection)],
                large: None,
                next: AtomicUsize::new(0),
                channel: InterceptedService::new(channel.clone(), Destination::default()),
                round_trip: parking_lot::Mutex::new(None),
                cancel: CancellationToken::new(),
            };
            (node, Arc::new(listed))
        });
        nodes.by_id.write().extend(listed);
        nodes
    }
}
