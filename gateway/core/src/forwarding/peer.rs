//! The gateway in the server of a distant node, and whether it accepts calls.
//!
//! The checks share the connection of the calls. So no call is sent before that connection has worked, and a call that
//! waits for a key can be told from one whose receiver is paused or cut off.

use crate::dispatch::Dispatcher;
use crate::nodes::{NodeChannel, Nodes};
use parking_lot::Mutex;
use rangedb_host::Tasks;
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::forwarding_client::ForwardingClient;
use rangedb_proto::internal::v1::{ForwardedStore, OfferRequest};
use rangedb_service::grpc::{self, PeerChannel, ProcessKind, Security};
use rangedb_service::server::is_declined;
use rangedb_types::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};
use tonic::Code;

/// Open calls at one peer. Further ones are coordinated here, so that the checks always find a free stream.
const CALLS_MAX: usize = 2_048;
/// A peer is silent if a check takes this time and two round trips.
const SILENT_AFTER: Duration = Duration::from_millis(500);
/// The time limit of a check that may have to connect.
const CONNECTING_TIMEOUT: Duration = Duration::from_secs(5);
/// The pauses between checks: at least, at most, and for a node that runs without a gateway.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);
const PAUSE_WITHOUT_GATEWAY: Duration = Duration::from_secs(60);

/// The result of the last check.
#[derive(Clone, PartialEq)]
pub(super) enum PeerState {
    Accepting(Option<ForwardedStore>),
    /// It still answers the calls that it has accepted.
    Declining,
    Silent,
}

pub(super) struct Peer {
    pub node: NodeId,
    pub calls: Semaphore,
    address: String,
    channel: NodeChannel,
    state: Mutex<PeerState>,
    wants_check: Notify,
}

impl Peer {
    /// Checks the peer for as long as anything else refers to it.
    pub fn start(
        node: NodeId,
        dispatcher: &Dispatcher,
        security: &Security,
        tasks: &Tasks,
    ) -> Option<Arc<Self>> {
        let address = dispatcher.nodes.get(node)?.address().to_owned();
        let endpoint =
            grpc::endpoint(&address).ok()?.with_security(security, ProcessKind::StorageNode);
        let destination = Destination::node(dispatcher.routes.cluster_id()?, node);
        let peer = Arc::new(Self {
            node,
            calls: Semaphore::new(CALLS_MAX),
            address,
            channel: NodeChannel::new(PeerChannel::new(endpoint), destination),
            state: Mutex::new(PeerState::Silent),
            wants_check: Notify::new(),
        });
        let (checked, nodes) = (Arc::downgrade(&peer), Arc::clone(&dispatcher.nodes));
        tasks.run(async move {
            while let Some(peer) = checked.upgrade() {
                let pause = peer.check(nodes.round_trip(node)).await;
                sleep(PAUSE_MIN).await;
                let _is_wanted = timeout(pause, peer.wants_check.notified()).await.is_ok();
            }
        });
        Some(peer)
    }

    /// Updates the state, and returns the pause before the next check.
    async fn check(&self, round_trip: Option<Duration>) -> Duration {
        let round_trip = round_trip.filter(|_| self.state() != PeerState::Silent);
        let limit = round_trip.map_or(CONNECTING_TIMEOUT, |it| SILENT_AFTER + 2 * it);
        let (state, pause) = match timeout(limit, self.client().offer(OfferRequest {})).await {
            Ok(Ok(offer)) => (PeerState::Accepting(offer.into_inner().store), PAUSE_MAX),
            Ok(Err(error)) if is_declined(&error) => (PeerState::Declining, PAUSE_MAX),
            Ok(Err(error)) if error.code() == Code::Unimplemented => {
                (PeerState::Declining, PAUSE_WITHOUT_GATEWAY)
            }
            Ok(Err(_)) => (PeerState::Silent, PAUSE_MAX),
            Err(_) => (PeerState::Silent, Duration::ZERO),
        };
        *self.state.lock() = state;
        pause
    }

    pub fn check_soon(&self) {
        self.wants_check.notify_one();
    }

    pub fn state(&self) -> PeerState {
        self.state.lock().clone()
    }

    /// `store` is that of a call of etcd.
    pub fn accepts(&self, store: Option<&ForwardedStore>) -> bool {
        matches!(&*self.state.lock(), PeerState::Accepting(offered)
            if store.is_none() || store == offered.as_ref())
    }

    pub fn is_listed(&self, nodes: &Nodes) -> bool {
        nodes.get(self.node).is_some_and(|node| node.address() == self.address)
    }

    pub fn client(&self) -> ForwardingClient<NodeChannel> {
        ForwardingClient::new(self.channel.clone())
    }
}
