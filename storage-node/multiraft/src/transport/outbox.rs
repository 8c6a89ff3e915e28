//! Sends the messages of the Raft threads to other nodes.

use super::connection::{PeerConnection, PeerOutbox};
use super::frames::OwnState;
use super::metrics::{self, dropped};
use super::queue::PeerQueue;
use super::wire::may_be_sent;
use super::{AddressBook, Attachment, NodeIdentity, Outbound, RaftSender, RoundSource};
use parking_lot::RwLock;
use rangedb_host::Tasks;
use rangedb_placement_client::GuardedJobs;
use rangedb_replica::support::SupportTable;
use rangedb_service::disk::SharedDiskState;
use rangedb_types::NodeId;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use tokio::runtime::Handle;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

/// A node gets no support rounds after this many calls of [`Outbox::end_rounds`]. With one, a message just before the call
/// would not count.
const UNUSED_CHECKS_MAX: u8 = 2;

/// One queue and one connection task for each other node, created when there is a message for it.
pub struct Outbox {
    identity: NodeIdentity,
    queue_bytes_max: usize,
    addresses: Arc<AddressBook>,
    own: Arc<OwnState>,
    connections: RwLock<HashMap<NodeId, (Arc<PeerOutbox>, CancellationToken)>>,
    runtime: Handle,
    tasks: Tasks,
}

impl Outbox {
    /// Creates an outbox whose tasks run on `runtime` until [`Outbox::stop`]. `queue_bytes` limits the queue of each
    /// node.
    pub fn new(
        identity: NodeIdentity,
        queue_bytes: u64,
        addresses: Arc<AddressBook>,
        support: Arc<SupportTable>,
        runtime: Handle,
    ) -> Arc<Self> {
        metrics::register();
        Arc::new(Self {
            identity,
            queue_bytes_max: usize::try_from(queue_bytes).unwrap_or(usize::MAX),
            addresses,
            own: Arc::new(OwnState {
                disk: Arc::default(),
                is_stalled: false.into(),
                reaches_placement: false.into(),
                support,
                guarded_jobs: Default::default(),
            }),
            connections: RwLock::default(),
            runtime,
            tasks: Tasks::default(),
        })
    }

    /// The disk state of this node, set by the process's disk monitor.
    pub fn disk(&self) -> &Arc<SharedDiskState> {
        &self.own.disk
    }

    /// Pauses or resumes the support rounds. While this node is stalled or cannot append to its Raft log, its rounds
    /// would keep other nodes from taking over the ranges that it leads.
    pub fn set_heartbeats_paused(&self, paused: bool) {
        self.own.is_stalled.store(paused, Ordering::Relaxed);
    }

    /// Lets the frames name the jobs that have write guards. Only the first call has an effect.
    pub fn name_guarded_jobs(&self, jobs: Arc<GuardedJobs>) {
        self.own.guarded_jobs.get_or_init(|| jobs);
    }

    /// Sets what the frames say about this node's contact with placement's leader.
    pub fn set_reaches_placement(&self, reaches: bool) {
        self.own.reaches_placement.store(reaches, Ordering::Relaxed);
    }

    /// Starts the task for support rounds, which runs until [`Outbox::stop`]. A periodic round goes to every peer in
    /// use. Any round renews the promises, so reads get none while the periodic ones pause.
    pub fn start_rounds(self: &Arc<Self>, mut source: impl RoundSource) {
        let outbox = Arc::clone(self);
        let rounds = async move {
            let support = &outbox.own.support;
            let mut ticks = tokio::time::interval(support.options().round_interval());
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let mut is_renewing = false;
            loop {
                tokio::select! {
                    biased;
                    _ = ticks.tick() => {}
                    nodes = source.begin_requested(), if is_renewing => {
                        nodes.into_iter().for_each(|node_id| outbox.request_frame(node_id));
                        continue;
                    }
                }
                is_renewing = source.begin_periodic(outbox.own.is_stalled.load(Ordering::Relaxed));
                if is_renewing {
                    let mut nodes = support.nodes();
                    nodes.extend(outbox.connections.read().keys());
                    nodes.sort_unstable();
                    nodes.dedup();
                    nodes.retain(|node_id| outbox.gets_rounds(*node_id));
                    nodes.into_iter().for_each(|node_id| outbox.request_frame(node_id));
                }
            }
        };
        let _runtime = self.runtime.enter();
        self.tasks.run(rounds);
    }

    /// Ends the support rounds for nodes that this and the previous call name, unless a message was sent to them in
    /// between. The next message resumes the rounds, and so does a call without the node. Their own rounds are answered.
    /// `nodes` must be sorted.
    pub fn end_rounds(&self, nodes: &[NodeId]) {
        for (node_id, (peer, _)) in self.connections.read().iter() {
            let is_named = nodes.binary_search(node_id).is_ok();
            let next = |checks: u8| Some(if is_named { checks.saturating_add(1) } else { 0 });
            let _before = peer.unused_checks.try_update(Ordering::Relaxed, Ordering::Relaxed, next);
        }
    }

    /// Replaces the addresses of all nodes. Streams to nodes whose address changed are reopened.
    pub fn set_addresses(&self, addresses: HashMap<NodeId, String>) {
        // Locked to the end, so that no connection is created with an address that is being removed.
        let mut connections = self.connections.write();
        connections.retain(|node_id, (_, cancel)| {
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
        self.tasks.stop().await;
    }

    fn peer(&self, node_id: NodeId) -> Option<Arc<PeerOutbox>> {
        if let Some((peer, _)) = self.connections.read().get(&node_id) {
            return Some(Arc::clone(peer));
        }
        let mut connections = self.connections.write();
        if let Some((peer, _)) = connections.get(&node_id) {
            return Some(Arc::clone(peer));
        }
        // The address is checked under the lock, so that no connection is created for a node that is being removed.
        self.addresses.get(node_id)?;
        if self.tasks.cancel.is_cancelled() {
            return None;
        }
        let peer = Arc::new(PeerOutbox {
            queue: PeerQueue::new(self.queue_bytes_max),
            unreachable: AtomicBool::new(false),
            unused_checks: AtomicU8::new(0),
        });
        let task = Tasks { cancel: self.tasks.cancel.child_token(), ..self.tasks.clone() };
        let connection = PeerConnection {
            identity: self.identity,
            to: node_id,
            peer: Arc::clone(&peer),
            address_book: Arc::clone(&self.addresses),
            addresses: self.addresses.subscribe(),
            own: Arc::clone(&self.own),
        };
        let _runtime = self.runtime.enter();
        task.run(connection.run());
        connections.insert(node_id, (Arc::clone(&peer), task.cancel));
        Some(peer)
    }
}

impl RaftSender for Outbox {
    fn send(&self, mut messages: Vec<Outbound>) {
        let dropped_for = |reason: &str, count: usize| {
            if count > 0 {
                metrics::DROPPED.with_label_values(&[reason]).inc_by(count as u64);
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
                Some(peer) => {
                    peer.unused_checks.store(0, Ordering::Relaxed);
                    dropped_for(dropped::QUEUE_FULL, peer.queue.push(ours));
                }
                None => dropped_for(dropped::NO_ADDRESS, ours.count()),
            }
        }
    }

    fn attach(&self, mut attachments: Vec<(NodeId, Attachment)>) {
        attachments.sort_by_key(|(to, _)| *to);
        let mut attachments = attachments.into_iter().peekable();
        while let Some(to) = attachments.peek().map(|(to, _)| *to) {
            let ours = std::iter::from_fn(|| attachments.next_if(|it| it.0 == to)).map(|it| it.1);
            match self.peer(to) {
                Some(peer) => peer.queue.attach(ours),
                // A node without an address has no stream, so its attachments may be lost like those of a broken
                // stream.
                None => ours.for_each(drop),
            }
        }
    }

    fn request_frame(&self, to: NodeId) {
        if let Some(peer) = self.peer(to) {
            peer.queue.request_heartbeat();
        }
    }

    fn gets_rounds(&self, node_id: NodeId) -> bool {
        let connections = self.connections.read();
        let checks = connections.get(&node_id).map(|it| it.0.unused_checks.load(Ordering::Relaxed));
        checks.is_none_or(|it| it < UNUSED_CHECKS_MAX)
    }

    fn is_unreachable(&self, node_id: NodeId) -> bool {
        match self.connections.read().get(&node_id) {
            Some((peer, _)) => peer.unreachable.load(Ordering::Acquire),
            None => self.addresses.get(node_id).is_none(),
        }
    }
}
