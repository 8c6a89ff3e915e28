//! Closed timestamps to and from nodes of the release 49b7c6a0, which take all ranges in one call a second. This module
//! goes together with `storage-node/replica/src/core/previous_release.rs`.
//!
//! A range has no lease if its followers run that release. While it is quiescent, a follower that is quiescent at the
//! same point proves the leadership: neither has voted since, and two of at most three voters are a majority.

use super::lists::Closed;
use futures::future::join_all;
use rangedb_multiraft::store::{ReplicaHandle, Store};
use rangedb_multiraft::transport::{AddressBook, NodeIdentity};
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_proto::internal::v1::{ClosedTimestamps, RaftHello};
use rangedb_replica::QuiescePoint;
use rangedb_service::grpc::{self, PeerChannel};
use rangedb_types::{NodeId, RangeId, ReplicaRole, Timestamp};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout of one message. The next one replaces it.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Stores the closed timestamps of a message. Returns the quiescent ranges at whose point this node agrees.
pub fn receive(store: &Store, message: &ClosedTimestamps) -> Vec<u64> {
    let add =
        |id, index| store.add_closed_timestamp(RangeId(id), Timestamp(message.version), index);
    message.ranges.iter().for_each(|range| add(range.range_id, range.index));
    let mut agreed = Vec::new();
    for range in &message.quiescent {
        let point = Some(QuiescePoint { term: range.term, index: range.index });
        let replica = store.replica(RangeId(range.range_id));
        let Some(replica) = replica.filter(|it| it.quiesce_point() == point) else { continue };
        let members = &replica.descriptor().replicas;
        // With more voters, the leader counts the answers, and sends the timestamp again.
        if members.iter().filter(|it| it.role != ReplicaRole::Learner).count() <= 3 {
            add(range.range_id, range.index);
        }
        agreed.push(range.range_id);
    }
    agreed
}

/// The nodes of that release, and what they get in the present round.
pub(super) struct PreviousRelease {
    identity: NodeIdentity,
    addresses: Arc<AddressBook>,
    channels: HashMap<NodeId, (String, PeerChannel)>,
    messages: BTreeMap<NodeId, ClosedTimestamps>,
}

impl PreviousRelease {
    pub fn new(identity: NodeIdentity, addresses: Arc<AddressBook>) -> Self {
        Self { identity, addresses, channels: HashMap::new(), messages: BTreeMap::new() }
    }

    pub fn begin_round(&mut self, store: &Store, version: Timestamp) {
        let mut nodes = store.support().nodes();
        nodes.retain(|node| store.support().status(*node, store.now()).is_previous_release);
        self.channels.retain(|node, _| nodes.contains(node));
        let message = ClosedTimestamps { version: version.0, ..ClosedTimestamps::default() };
        self.messages = nodes.into_iter().map(|node| (node, message.clone())).collect();
    }

    /// Adds ranges whose leadership is proven. They are not read if there is no such node.
    pub fn add<'a>(&mut self, closed: impl Iterator<Item = &'a Closed>) {
        if self.messages.is_empty() {
            return;
        }
        for closed in closed {
            for member in &closed.range.replicas {
                let message = self.messages.get_mut(&member.node_id);
                message.into_iter().for_each(|it| it.ranges.push(closed.to_wire()));
            }
        }
    }

    /// Leaves the proof to the followers, if all of them can give it.
    pub fn add_if_quiescent(&mut self, handle: &ReplicaHandle, closed: &Closed) -> bool {
        let (members, own) = (&closed.range.replicas, self.identity.node_id);
        let others = members.iter().map(|it| it.node_id).filter(|node| *node != own);
        let is_possible = handle.quiesce_point()
            == Some(QuiescePoint { term: closed.term, index: closed.index })
            && members.len() <= 3
            && members.iter().all(|member| member.role == ReplicaRole::Voter)
            && others.clone().all(|node| self.messages.contains_key(&node));
        for node in others.filter(|_| is_possible) {
            self.messages.entry(node).or_default().quiescent.push(closed.to_wire());
        }
        is_possible
    }

    /// Sends the messages. None is repeated, because the next round sends newer timestamps.
    pub async fn send(&mut self, store: &Store) {
        let mut calls = Vec::new();
        for (node, mut message) in std::mem::take(&mut self.messages) {
            let Some(channel) = self.channel(node) else { continue };
            message.hello = Some(RaftHello {
                cluster_id: self.identity.cluster_id.to_string(),
                from_node_id: self.identity.node_id.get(),
                to_node_id: node.get(),
            });
            let mut rpc = NodeClient::with_interceptor(channel, self.identity.destination_of(node))
                .max_encoding_message_size(grpc::MESSAGE_BYTES_MAX);
            calls.push(async move {
                let timestamp = Timestamp(message.version);
                let indexes: HashMap<_, _> =
                    message.quiescent.iter().map(|it| (it.range_id, it.index)).collect();
                let Ok(Ok(answer)) = timeout(TIMEOUT, rpc.push_closed_timestamps(message)).await
                else {
                    return tracing::debug!(%node, "could not send closed timestamps");
                };
                // Only the answer of a follower proves the timestamp to this node.
                for range_id in answer.into_inner().accepted_range_ids {
                    let Some(&index) = indexes.get(&range_id) else { continue };
                    store.add_closed_timestamp(RangeId(range_id), timestamp, index);
                }
            });
        }
        join_all(calls).await;
    }

    fn channel(&mut self, node: NodeId) -> Option<PeerChannel> {
        let address = self.addresses.get(node)?;
        if let Some((known, channel)) = self.channels.get(&node)
            && *known == address
        {
            return Some(channel.clone());
        }
        let channel = PeerChannel::new(self.addresses.endpoint(&address).ok()?);
        self.channels.insert(node, (address, channel.clone()));
        Some(channel)
    }
}
