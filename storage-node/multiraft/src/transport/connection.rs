//! The task that sends the queue of one node over one stream.

use super::frames::{FrameSource, OwnState};
use super::metrics::{self, dropped};
use super::queue::{PeerQueue, QueueSize};
use super::wire::hello;
use super::{AddressBook, NodeIdentity};
use futures::StreamExt as _;
use futures::stream::{self, Stream};
use rangedb_host::Backoff;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::raft_transport_client::RaftTransportClient;
use rangedb_service::error_chain;
use rangedb_types::NodeId;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

/// The pause after the first failed connection attempt. It grows with each further failure.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// The longest pause between connection attempts: about one election timeout.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// An outage counts as over once a stream has lasted this long. Connecting is not enough, because a node may accept the
/// connection and refuse the certificate afterwards.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

/// An outage is logged as a warning after this time, which is longer than a restart of the other node takes.
const OUTAGE_WARNED_AFTER: Duration = Duration::from_secs(10);

/// The outgoing queue for one other node, and whether that node is reachable. The Raft threads share both with the
/// node's connection task.
pub(super) struct PeerOutbox {
    pub queue: PeerQueue,
    /// The last connection attempt, or the stream, failed.
    pub unreachable: AtomicBool,
    /// How often [`super::Outbox::end_rounds`] has named the node since the last message for it.
    pub unused_checks: AtomicU8,
}

/// The task that keeps a stream open to one other node, and sends that node's queue.
pub(super) struct PeerConnection {
    pub identity: NodeIdentity,
    pub to: NodeId,
    pub peer: Arc<PeerOutbox>,
    pub address_book: Arc<AddressBook>,
    /// The addresses in `address_book`.
    pub addresses: watch::Receiver<HashMap<NodeId, String>>,
    pub own: Arc<OwnState>,
}

/// Why a stream ended.
enum StreamEnd {
    AddressChanged,
    Failed(String),
}

impl StreamEnd {
    fn of_call(failure: Option<Status>) -> Self {
        Self::Failed(match failure {
            None => "the node ended the stream".to_owned(),
            Some(status) => format!("{:?}: {}", status.code(), status.message()),
        })
    }
}

/// A period without a lasting stream. It is logged at its beginning, and as a warning if it lasts, however many
/// connection attempts are made.
#[derive(Default)]
struct Outage {
    since: Option<Instant>,
    warned: bool,
}

impl Outage {
    fn log_failure(&mut self, node_id: NodeId, address: &str, reason: &str) {
        let Some(since) = self.since else {
            self.since = Some(Instant::now());
            tracing::info!(%node_id, address, reason, "cannot send raft messages");
            return;
        };
        if !self.warned && since.elapsed() >= OUTAGE_WARNED_AFTER {
            self.warned = true;
            tracing::warn!(%node_id, address, reason, "still cannot send raft messages");
        }
    }
}

impl PeerConnection {
    /// Opens a stream whenever there are messages and none is open.
    pub async fn run(mut self) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut outage = Outage::default();
        while let Some(address) = self.wait_for_work().await {
            let reason = match self.stream(&address, &mut backoff, &mut outage).await {
                StreamEnd::AddressChanged => {
                    backoff.reset();
                    continue;
                }
                StreamEnd::Failed(reason) => reason,
            };
            self.peer.unreachable.store(true, Ordering::Release);
            outage.log_failure(self.to, &address, &reason);
            // The queued messages are dropped, because they will be outdated by the time the node returns.
            let lost = self.peer.queue.clear() as u64;
            metrics::DROPPED.with_label_values(&[dropped::UNREACHABLE]).inc_by(lost);
            if !self.pause(&mut backoff).await {
                return;
            }
        }
    }

    /// Waits for a message and for the node's address. `None` when the address book is gone.
    async fn wait_for_work(&mut self) -> Option<String> {
        loop {
            self.peer.queue.wait_for_frame().await;
            let address = self.addresses.borrow_and_update().get(&self.to).cloned();
            if address.is_some() {
                return address;
            }
            self.peer.queue.clear();
            self.addresses.changed().await.ok()?;
        }
    }

    /// Waits before the next connection attempt. False if the address book was dropped.
    async fn pause(&mut self, backoff: &mut Backoff) -> bool {
        tokio::select! {
            () = tokio::time::sleep(backoff.pause()) => true,
            // The new address may work: try it at once.
            changed = self.addresses.changed() => changed.is_ok(),
        }
    }

    /// Connects, and sends frames until the stream fails or the address changes.
    async fn stream(
        &mut self,
        address: &str,
        backoff: &mut Backoff,
        outage: &mut Outage,
    ) -> StreamEnd {
        let endpoint = match self.address_book.endpoint(address) {
            Ok(endpoint) => endpoint,
            Err(error) => return StreamEnd::Failed(error.to_string()),
        };
        let channel = match endpoint.connect().await {
            Ok(channel) => channel,
            Err(error) => return StreamEnd::Failed(error_chain(&error)),
        };
        metrics::CONNECTS.inc();
        let _connected = Connected::new(&self.peer);
        // The connection may outlive this call, and must not take frames that belong on the next stream.
        let ended = CancellationToken::new();
        let source = FrameSource::new(self.identity.node_id, self.to, Arc::clone(&self.own));
        let receipts = self.receive_receipts(channel.clone(), Arc::clone(&source.newest_receipt));
        let frames = self.frames(source, ended.clone());
        let _end_frames = ended.drop_guard();
        let mut client = RaftTransportClient::new(channel);
        let call = client.raft(self.address_book.stream_request(frames));
        let healthy = tokio::time::sleep(HEALTHY_AFTER);
        tokio::pin!(call, receipts, healthy);
        let mut is_healthy = false;
        loop {
            tokio::select! {
                ended = &mut call => break StreamEnd::of_call(ended.err()),
                ended = &mut receipts => break StreamEnd::of_call(ended.err()),
                () = &mut healthy, if !is_healthy => {
                    is_healthy = true;
                    backoff.reset();
                    if std::mem::take(outage).since.is_some() {
                        tracing::info!(node_id = %self.to, address, "sending raft messages again");
                    }
                }
                changed = self.addresses.changed() => {
                    let now = self.addresses.borrow_and_update().get(&self.to).cloned();
                    if changed.is_err() || now.as_deref() != Some(address) {
                        break StreamEnd::AddressChanged;
                    }
                }
            }
        }
    }

    /// Passes the node's receipts on to the frames.
    fn receive_receipts(
        &self,
        channel: Channel,
        newest_receipt: Arc<AtomicU64>,
    ) -> impl Future<Output = Result<(), Status>> + use<> {
        let (peer, book) = (Arc::clone(&self.peer), Arc::clone(&self.address_book));
        let hello = hello(self.identity, self.to);
        async move {
            let mut client = RaftTransportClient::new(channel);
            let mut answers = client.receipts(book.stream_request(hello)).await?.into_inner();
            while let Some(answer) = answers.message().await? {
                newest_receipt.store(answer.receipt, Ordering::Release);
                peer.queue.changed.notify_one();
            }
            Ok(())
        }
    }

    /// The stream of frames: the handshake, then the queued messages as fast as the link carries them.
    fn frames(
        &self,
        mut source: FrameSource,
        ended: CancellationToken,
    ) -> impl Stream<Item = wire::RaftMessages> + use<> {
        // What an earlier stream has taken is lost.
        self.peer.queue.set_taken(QueueSize::default());
        let hello = Some(hello(self.identity, self.to));
        let handshake =
            source.with_header(wire::RaftMessages { hello, ..Default::default() }, Instant::now());
        let rest =
            stream::unfold((source, Arc::clone(&self.peer)), |(mut source, peer)| async move {
                let frame = source.next_frame(&peer.queue).await;
                Some((frame, (source, peer)))
            });
        stream::once(async { handshake }).chain(rest.take_until(ended.cancelled_owned()))
    }
}

/// Counts the node as connected until this guard is dropped.
struct Connected;

impl Connected {
    fn new(peer: &PeerOutbox) -> Self {
        peer.unreachable.store(false, Ordering::Release);
        metrics::CONNECTED.inc();
        Self
    }
}

impl Drop for Connected {
    fn drop(&mut self) {
        metrics::CONNECTED.dec();
    }
}
