//! Sends the messages of the Raft threads to other nodes.

use super::link::{PeerLink, PeerOutbox};
use super::metrics::{Metrics, dropped};
use super::queue::PeerQueue;
use super::wire::may_be_sent;
use super::{AddressBook, NodeIdentity, Outbound, RaftSender};
use parking_lot::RwLock;
use rangedb_service::disk::SharedDiskState;
use rangedb_types::NodeId;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Time between two heartbeats to a node. Several fit into an election timeout.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// One queue and one connection task for each other node, created when there is a message for it.
pub struct Outbox {
    identity: NodeIdentity,
    queue_bytes_max: usize,
    addresses: Arc<AddressBook>,
    /// The disk state of this node, which every frame contains.
    disk: Arc<SharedDiskState>,
    /// While true, no heartbeats are sent, and frames with messages do not count as heartbeats.
    heartbeats_paused: Arc<AtomicBool>,
    links: RwLock<HashMap<NodeId, (Arc<PeerOutbox>, CancellationToken)>>,
    runtime: Handle,
    tasks: TaskTracker,
    cancel: CancellationToken,
}

impl Outbox {
    /// Creates an outbox whose tasks run on `runtime` until [`Outbox::stop`]. `queue_bytes` limits the queue of each
    /// node.
    #[must_use]
    pub fn new(
        identity: NodeIdentity,
        queue_bytes: u64,
        addresses: Arc<AddressBook>,
        runtime: Handle,
    ) -> Arc<Self> {
        Arc::new(Self {
            identity,
            queue_bytes_max: usize::try_from(queue_bytes).unwrap_or(usize::MAX),
            addresses,
            disk: Arc::default(),
            heartbeats_paused: Arc::default(),
            links: RwLock::default(),
            runtime,
            tasks: TaskTracker::new(),
            cancel: CancellationToken::new(),
        })
    }

    /// The disk state of this node, set by the process's disk monitor.
    #[must_use]
    pub const fn disk(&self) -> &Arc<SharedDiskState> {
        &self.disk
    }

    /// Pauses or resumes the heartbeats. While this node is stalled or cannot append to its Raft log, heartbeats would
    /// keep other nodes from waking the quiescent ranges that it leads.
    pub fn set_heartbeats_paused(&self, paused: bool) {
        self.heartbeats_paused.store(paused, Ordering::Relaxed);
    }

    /// Starts to send heartbeats several times a second, to every node that was ever sent a message, until
    /// [`Outbox::stop`].
    pub fn start_heartbeats(self: &Arc<Self>) {
        let outbox = Arc::clone(self);
        let heartbeats = async move {
            let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                tokio::select! {
                    () = outbox.cancel.cancelled() => return,
                    _ = ticks.tick() => {}
                }
                if !outbox.heartbeats_paused.load(Ordering::Relaxed) {
                    outbox
                        .links
                        .read()
                        .values()
                        .for_each(|(peer, _)| peer.queue.request_heartbeat());
                }
            }
        };
        self.tasks.spawn_on(heartbeats, &self.runtime);
    }

    /// Replaces the addresses of all nodes. Streams to nodes whose address changed are reopened.
    pub fn set_addresses(&self, addresses: HashMap<NodeId, String>) {
        // Locked until the end of this function, so that no link is created with an address that is being removed.
        let mut links = self.links.write();
        links.retain(|node_id, (_, cancel)| {
            let known = addresses.contains_key(node_id);
            if !known {
                cancel.cancel();
            }
            known
        });
        self.addresses.set(addresses);
    }

    /// Ends all streams and waits for their tasks. Queued messages are dropped.
    pub async fn stop(&self) {
        self.cancel.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn peer(&self, node_id: NodeId) -> Option<Arc<PeerOutbox>> {
        if let Some((peer, _)) = self.links.read().get(&node_id) {
            return Some(Arc::clone(peer));
        }
        let mut links = self.links.write();
        if let Some((peer, _)) = links.get(&node_id) {
            return Some(Arc::clone(peer));
        }
        // Read under the lock, so that a link exists only while its address does.
        self.addresses.get(node_id)?;
        if self.cancel.is_cancelled() {
            return None;
        }
        let peer = Arc::new(PeerOutbox {
            queue: PeerQueue::new(self.queue_bytes_max),
            unreachable: AtomicBool::new(false),
        });
        let cancel = self.cancel.child_token();
        let link = PeerLink {
            identity: self.identity,
            to: node_id,
            peer: Arc::clone(&peer),
            address_book: Arc::clone(&self.addresses),
            addresses: self.addresses.subscribe(),
            disk: Arc::clone(&self.disk),
            is_stalled: Arc::clone(&self.heartbeats_paused),
            cancel: cancel.clone(),
        };
        self.tasks.spawn_on(link.run(), &self.runtime);
        links.insert(node_id, (Arc::clone(&peer), cancel));
        Some(peer)
    }
}

impl RaftSender for Outbox {
    fn send(&self, mut messages: Vec<Outbound>) {
        let dropped_for = |reason: &str, count: usize| {
            if count > 0 {
                Metrics::get().dropped.with_label_values(&[reason]).inc_by(count as u64);
            }
        };
        let all = messages.len();
        messages.retain(|outbound| outbound.message.as_ref().is_none_or(may_be_sent));
        dropped_for(dropped::FORBIDDEN, all - messages.len());
        // The sort is stable: messages from one replica to another stay in order.
        messages.sort_by_key(|outbound| outbound.to_node);
        let mut messages = messages.into_iter().peekable();
        while let Some(to) = messages.peek().map(|outbound| outbound.to_node) {
            let ours = std::iter::from_fn(|| messages.next_if(|outbound| outbound.to_node == to));
            match self.peer(to) {
                Some(peer) => dropped_for(dropped::QUEUE_FULL, peer.queue.push(ours)),
                None => dropped_for(dropped::NO_ADDRESS, ours.count()),
            }
        }
    }

    fn is_unreachable(&self, node_id: NodeId) -> bool {
        match self.links.read().get(&node_id) {
            Some((peer, _)) => peer.unreachable.load(Ordering::Acquire),
            None => self.addresses.get(node_id).is_none(),
        }
    }
}
