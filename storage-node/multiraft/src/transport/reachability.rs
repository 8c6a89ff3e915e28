//! Which of the other nodes this node can reach. Placement compares the results of all nodes.
//!
//! A node pings a few others every few seconds, with the address and handshake of Raft streams. Invariant: every node
//! is pinged by the same number of nodes, however large the cluster is.

use super::wire::hello;
use super::{AddressBook, NodeIdentity};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::raft_transport_client::RaftTransportClient;
use rangedb_service::error_chain;
use rangedb_types::NodeId;
use std::collections::HashMap;
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

/// Time between two rounds of pings. It is twice as long after a round with over half of [`PINGED_MAX`] nodes and no
/// failure.
const INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time between two rounds: address changes within it share a round.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Maximum time for the answer to a ping.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of nodes that one node pings: those that follow it in the order of ids.
const PINGED_MAX: usize = 8;

/// Connections by node and address.
type Channels = HashMap<(NodeId, String), Channel>;

/// Pings other nodes and keeps the results of the last round.
#[derive(Debug, Default)]
pub struct ReachabilityChecker {
    last: Mutex<Vec<wire::PeerReachability>>,
}

impl ReachabilityChecker {
    /// One result for each node that was pinged in the last round.
    pub fn last_results(&self) -> Vec<wire::PeerReachability> {
        self.last.lock().clone()
    }

    /// Pings until `stop` is cancelled.
    pub fn run(
        self: Arc<Self>,
        own: NodeIdentity,
        addresses: Arc<AddressBook>,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            stop.run_until_cancelled(self.ping_in_rounds(own, &addresses)).await;
        })
    }

    async fn ping_in_rounds(&self, own: NodeIdentity, addresses: &AddressBook) {
        let mut changes = addresses.subscribe();
        let mut channels = Channels::new();
        loop {
            let known = changes.borrow_and_update().clone();
            let ended = round(own, addresses, known, &mut channels).await;
            let is_long = ended.len() > PINGED_MAX / 2 && channels.len() == ended.len();
            *self.last.lock() = ended;
            let pause = if is_long { 2 * INTERVAL } else { INTERVAL };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                changed = changes.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    tokio::time::sleep(INTERVAL_MIN).await;
                }
            }
        }
    }
}

/// Pings some of the known nodes in parallel. Working connections are kept for the next round.
async fn round(
    own: NodeIdentity,
    addresses: &AddressBook,
    known: HashMap<NodeId, String>,
    channels: &mut Channels,
) -> Vec<wire::PeerReachability> {
    let mut kept = std::mem::take(channels);
    let pings = nodes_to_ping(own.node_id, known).into_iter().map(|(node_id, address)| {
        let channel = kept.remove(&(node_id, address.clone()));
        ping(own, addresses, node_id, address, channel)
    });
    let mut results = Vec::new();
    for (result, channel) in rangedb_host::join_few(pings).await {
        if let Some(channel) = channel {
            channels.insert((NodeId(result.node_id), result.address.clone()), channel);
        }
        results.push(result);
    }
    results
}

/// The nodes that follow this one in the order of ids, wrapping around after the last one.
fn nodes_to_ping(own: NodeId, known: HashMap<NodeId, String>) -> Vec<(NodeId, String)> {
    let mut others: Vec<_> = known.into_iter().filter(|(node_id, _)| *node_id != own).collect();
    others.sort_unstable_by_key(|(node_id, _)| (*node_id < own, *node_id));
    others.truncate(PINGED_MAX);
    others
}

/// Pings one node. Also returns the connection if it works; otherwise the next round opens a new one.
async fn ping(
    own: NodeIdentity,
    addresses: &AddressBook,
    node_id: NodeId,
    address: String,
    channel: Option<Channel>,
) -> (wire::PeerReachability, Option<Channel>) {
    let result = |failure: String| wire::PeerReachability {
        node_id: node_id.get(),
        address: address.clone(),
        failure,
    };
    let open = || addresses.endpoint(&address).map(|endpoint| endpoint.connect_lazy());
    let channel = match channel.map_or_else(open, Ok) {
        Ok(channel) => channel,
        Err(error) => return (result(error.to_string()), None),
    };
    let mut client = RaftTransportClient::new(channel.clone());
    match timeout(TIMEOUT, client.ping(hello(own, node_id))).await {
        Ok(Ok(_)) => (result(String::new()), Some(channel)),
        Ok(Err(status)) => (result(reason(&status)), None),
        Err(_) => (result(format!("no answer within {} s", TIMEOUT.as_secs())), None),
    }
}

/// Why a call failed: the connection error if there is one, otherwise the receiver's message.
fn reason(status: &Status) -> String {
    status.source().map_or_else(|| status.message().to_owned(), error_chain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_pings_the_nodes_that_follow_it_and_never_itself() {
        let known = |ids: std::ops::RangeInclusive<u64>| -> HashMap<NodeId, String> {
            ids.map(|id| (NodeId(id), format!("h{id}:1"))).collect()
        };
        let ids = |own, known| -> Vec<u64> {
            nodes_to_ping(NodeId(own), known).iter().map(|(node_id, _)| node_id.get()).collect()
        };
        assert_eq!(ids(2, known(1..=4)), [3, 4, 1]);
        assert_eq!(ids(19, known(1..=20)), [20, 1, 2, 3, 4, 5, 6, 7]);
        assert!(ids(1, known(1..=1)).is_empty());
    }
}
