//! Connections to the other nodes for closed timestamps.

use super::metrics;
use rangedb_multiraft::transport::{AddressBook, NodeIdentity};
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_proto::internal::v1::{ClosedTimestamps, RaftHello};
use rangedb_service::grpc;
use rangedb_types::NodeId;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;

/// Timeout of one message. The next one replaces it.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The connections, each opened when it is first needed.
pub(super) struct Peers {
    pub(super) identity: NodeIdentity,
    addresses: Arc<AddressBook>,
    channels: HashMap<NodeId, (String, Channel)>,
}

impl Peers {
    pub(super) fn new(identity: NodeIdentity, addresses: Arc<AddressBook>) -> Self {
        Self { identity, addresses, channels: HashMap::new() }
    }

    /// Sends a message. It is not repeated, because the next round sends newer timestamps. Resolves with the
    /// quiescent ranges whose timestamp the node has accepted.
    pub(super) fn send(
        &mut self,
        node: NodeId,
        mut message: ClosedTimestamps,
    ) -> Option<impl Future<Output = Vec<u64>> + Send + use<>> {
        let channel = self.channel(node)?;
        message.hello = Some(RaftHello {
            cluster_id: self.identity.cluster_id.to_string(),
            from_node_id: self.identity.node_id.get(),
            to_node_id: node.get(),
        });
        let destination = self.identity.destination_of(node);
        Some(async move {
            let mut rpc = NodeClient::with_interceptor(channel, destination)
                .max_encoding_message_size(grpc::MESSAGE_BYTES_MAX);
            let sent = Instant::now();
            match timeout(TIMEOUT, rpc.push_closed_timestamps(message)).await {
                Ok(Ok(answer)) => {
                    metrics::ROUND_TRIP
                        .with_label_values(&[&node.get().to_string()])
                        .observe(sent.elapsed().as_secs_f64());
                    return answer.into_inner().accepted_range_ids;
                }
                Ok(Err(status)) => {
                    tracing::debug!(%node, %status, "could not send closed timestamps")
                }
                Err(_) => tracing::debug!(%node, "sending closed timestamps timed out"),
            }
            Vec::new()
        })
    }

    fn channel(&mut self, node: NodeId) -> Option<Channel> {
        let address = self.addresses.get(node)?;
        if let Some((known, channel)) = self.channels.get(&node)
            && *known == address
        {
            return Some(channel.clone());
        }
        let channel = self.addresses.endpoint(&address).ok()?.connect_lazy();
        self.channels.insert(node, (address, channel.clone()));
        Some(channel)
    }
}
