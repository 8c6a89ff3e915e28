//! Hands calls of several steps to the gateway beside the leaders of their keys (`docs/internals/gateway.md`).
//!
//! Each step of a distant coordinator crosses the link, while a forwarded call crosses it once. This module is the
//! sending side: `choice` decides whether forwarding saves time, and `peer` tracks which gateways accept calls.
//!
//! Invariant: a call counts as declined only if it has certainly had no effect.

mod choice;
mod peer;

pub use choice::CallStep;

use crate::admission::{Priority, Requester};
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use crate::metrics;
use crate::routing::Route;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use peer::{Peer, PeerState};
use prost::Message;
use rangedb_host::{Tasks, poll_pause};
use rangedb_proto::internal::v1::{ForwardedCall, ForwardedStore};
use rangedb_service::budget::time_to_answer;
use rangedb_service::calls::{CALL_BYTES, CallReservation, RESERVATION_TIMEOUT};
use rangedb_service::grpc::Security;
use rangedb_service::server::is_declined;
use rangedb_service::traces::TraceContext;
use rangedb_types::{NodeId, Timestamp, planted, reaches};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status};

/// Of a request with the grants of its caller. A larger one would delay the other calls of its connection.
pub const FORWARDED_BYTES_MAX: usize = 64 << 10;
/// On a shorter link, a second gateway costs about as much time as it saves.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(2);
/// The pause between two searches for distant nodes.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// A call that has waited for this time and two round trips has its receiver checked.
const OVERDUE_AFTER: Duration = Duration::from_millis(150);

/// Forwards the calls of one gateway. Until it is started, it chooses no receiver.
pub struct Forwarder {
    dispatcher: Arc<Dispatcher>,
    /// The gateways beside the nodes that have been distant.
    peers: RwLock<BTreeMap<NodeId, Arc<Peer>>>,
    has_distant_node: AtomicBool,
}

/// The gateway that should coordinate a call.
pub struct Receiver<'a> {
    dispatcher: &'a Dispatcher,
    peer: Arc<Peer>,
    round_trip: Duration,
    key: Bytes,
    route: Arc<Route>,
}

/// What has become of a forwarded call.
pub enum Forwarded<T> {
    /// The response, with its memory.
    Answered(T, CallReservation),
    /// Always a [`Failure::Relayed`].
    Failed(Failure),
    /// Nothing was done, so this gateway does the work.
    Declined,
    /// The call may have had its effect, or may still have it.
    Lost,
}

impl Forwarded<Bytes> {
    pub fn decode<T: Message + Default>(self) -> Forwarded<T> {
        match self {
            Self::Answered(response, memory) => {
                T::decode(response).map_or(Forwarded::Lost, |it| Forwarded::Answered(it, memory))
            }
            Self::Failed(failure) => Forwarded::Failed(failure),
            Self::Declined => Forwarded::Declined,
            Self::Lost => Forwarded::Lost,
        }
    }
}

impl Forwarder {
    pub fn new(dispatcher: Arc<Dispatcher>) -> Arc<Self> {
        Arc::new(Self { dispatcher, peers: RwLock::default(), has_distant_node: false.into() })
    }

    pub fn start(self: Arc<Self>, security: Security, background: &Tasks) {
        let tasks = background.clone();
        background.run(async move {
            loop {
                self.update_peers(&security, &tasks);
                poll_pause(SEARCH_INTERVAL).await;
            }
        });
    }

    fn update_peers(&self, security: &Security, tasks: &Tasks) {
        let (nodes, mut peers) = (&self.dispatcher.nodes, self.peers.write());
        peers.retain(|_, peer| peer.is_listed(nodes));
        let mut distant = nodes.ids();
        distant.retain(|node| nodes.round_trip(*node).is_some_and(|it| it >= ROUND_TRIP_MIN));
        self.has_distant_node.store(!distant.is_empty(), Relaxed);
        distant.retain(|node| !peers.contains_key(node));
        let start = |node| Some((node, Peer::start(node, &self.dispatcher, security, tasks)?));
        peers.extend(distant.into_iter().filter_map(start));
    }

    /// False if no call will be forwarded. It is all that a call costs in a cluster without distance.
    pub fn is_active(&self) -> bool {
        self.has_distant_node.load(Relaxed)
    }

    /// Those of the keys that lie outside the range of `first`, as far as the cached routes tell.
    pub fn in_other_ranges<'a>(
        &self,
        first: &[u8],
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Vec<Bytes> {
        let Some(route) = self.dispatcher.routes.cached_at(first) else { return Vec::new() };
        keys.filter(|key| !route.descriptor.span.contains(key)).cloned().collect()
    }

    /// As far as the cached routes tell. An empty `end` is unbounded.
    pub fn is_in_several_ranges(&self, start: &[u8], end: &[u8]) -> bool {
        let route = self.dispatcher.routes.cached_at(start);
        route.is_some_and(|route| !reaches(&route.descriptor.span.end, end))
    }

    /// The gateway beside the leader of the first key of these steps, if it is quicker with them and accepts calls.
    /// `store` is that of a call of etcd.
    pub fn receiver(
        &self,
        steps: &[CallStep<'_>],
        store: Option<&ForwardedStore>,
    ) -> Option<Receiver<'_>> {
        let dispatcher = &*self.dispatcher;
        let key = steps.iter().find_map(CallStep::first_key)?.clone();
        let route = dispatcher.routes.cached_at(&key)?;
        let node = route.leader()?;
        let round_trip = dispatcher.nodes.round_trip(node).filter(|it| *it >= ROUND_TRIP_MIN)?;
        let peer = Arc::clone(self.peers.read().get(&node)?);
        (peer.accepts(store) && choice::saves_time(dispatcher, steps, node, round_trip))
            .then_some(Receiver { dispatcher, peer, round_trip, key, route })
    }
}

impl<'a> Receiver<'a> {
    /// Sends a call, which has its method, request, store and caller. Dropping the future cancels it. `is_repeatable`:
    /// this gateway may do the work after `Lost`, so the call does not wait for a silent receiver.
    pub fn call(
        self,
        call: ForwardedCall,
        is_repeatable: bool,
        deadline: Instant,
    ) -> BoxFuture<'a, Forwarded<Bytes>> {
        Box::pin(async move {
            let (Some(call), Ok(_open)) =
                (self.complete(call, deadline), self.peer.calls.try_acquire())
            else {
                return Forwarded::Declined;
            };
            let forwarded = tokio::select! {
                biased;
                answered = self.exchange(call, deadline) => answered.unwrap_or_else(|it| self.after(&it)),
                () = self.until_abandoned(is_repeatable) => Forwarded::Lost,
                () = sleep_until(deadline) => Forwarded::Lost,
            };
            let result = match forwarded {
                Forwarded::Answered(..) | Forwarded::Failed(_) => "answered",
                Forwarded::Declined => "declined",
                Forwarded::Lost if planted!("lost-forward-counts-as-declined") => {
                    return Forwarded::Declined;
                }
                Forwarded::Lost => "lost",
            };
            metrics::FORWARDED_CALLS.with_label_values(&[result]).inc();
            forwarded
        })
    }

    /// Adds what the task knows about the call. `None` if it is too large, or has no time left.
    fn complete(&self, call: ForwardedCall, deadline: Instant) -> Option<ForwardedCall> {
        let left = Some(deadline - Instant::now()).filter(|left| *left > self.round_trip)?;
        let timeout = time_to_answer(left, self.round_trip);
        let Requester { priority, caller } = Requester::current();
        let call = ForwardedCall {
            requester: caller,
            requester_name: self.dispatcher.costs.names.get(caller).unwrap_or_default(),
            has_batch_priority: priority == Priority::Batch,
            timeout_ms: u64::try_from(timeout.as_millis()).ok()?,
            key: self.key.clone(),
            seen_version: self.dispatcher.timestamps.latest_seen().0,
            trace: TraceContext::current().map(TraceContext::encode).unwrap_or_default(),
            ..call
        };
        (call.encoded_len() <= FORWARDED_BYTES_MAX).then_some(call)
    }

    async fn exchange(
        &self,
        call: ForwardedCall,
        deadline: Instant,
    ) -> Result<Forwarded<Bytes>, Status> {
        let mut answers = self.peer.client().forward(call).await?.into_inner();
        let Some(head) = answers.message().await? else { return Ok(Forwarded::Lost) };
        self.dispatcher.timestamps.observe(Timestamp(head.seen_version));
        // No node corrects the route of a range whose calls are all forwarded.
        if ![0, self.peer.node.get()].contains(&head.leader_node_id) {
            self.route.set_leader(NodeId(head.leader_node_id));
        }
        let mut memory = CallReservation::default();
        if head.response_bytes > CALL_BYTES {
            let until = deadline.min(Instant::now() + RESERVATION_TIMEOUT);
            if self.dispatcher.memory.grow(&mut memory, head.response_bytes, until).await.is_err() {
                return Ok(Forwarded::Lost);
            }
        }
        let length = head.response_bytes as usize;
        let mut response = Vec::with_capacity(length);
        response.extend_from_slice(&head.part);
        while response.len() <= length
            && let Some(answer) = answers.message().await?
        {
            response.extend_from_slice(&answer.part);
        }
        Ok(match head.error {
            Some(error) => Forwarded::Failed(Failure::relayed(error, head.is_queued)),
            None if response.len() == length => Forwarded::Answered(response.into(), memory),
            None => Forwarded::Lost,
        })
    }

    fn after(&self, error: &Status) -> Forwarded<Bytes> {
        tracing::debug!(node_id = %self.peer.node, %error, "a forwarded call got no answer");
        self.peer.check_soon();
        let mut causes = std::iter::successors(std::error::Error::source(error), |it| it.source());
        let was_not_sent = causes.any(|cause| cause.is::<tonic::ConnectError>());
        if was_not_sent || is_declined(error) || error.code() == Code::Unimplemented {
            Forwarded::Declined
        } else {
            Forwarded::Lost
        }
    }

    /// Resolves when the call should wait no longer. One that cannot be repeated waits while the silent node leads,
    /// because only the receiver can tell its outcome.
    async fn until_abandoned(&self, is_repeatable: bool) {
        let (range_id, node) = (self.route.descriptor.range_id, self.peer.node);
        sleep(2 * self.round_trip).await;
        loop {
            sleep(OVERDUE_AFTER).await;
            self.peer.check_soon();
            if self.peer.state() == PeerState::Silent
                && (is_repeatable || self.dispatcher.has_other_leader(range_id, node).await)
            {
                return;
            }
        }
    }
}
