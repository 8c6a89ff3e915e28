//! Receives the Raft streams of other nodes.

use super::metrics::{self, dropped};
use super::pieces::ReceivedPieces;
use super::wire::{check_hello, decode_inbound, may_be_sent};
use super::{FrameHeader, NodeIdentity, RaftReceiver};
use futures::{Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use rangedb_placement_client::GuardedJobs;
use rangedb_proto::convert::disk_state;
use rangedb_proto::internal::v1 as wire;
use rangedb_replica::support::{StreamId, SupportEpoch};
use rangedb_service::memory::ByteBudget;
use rangedb_types::{NodeId, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;
use tonic::{Status, Streaming};

/// The memory for the partial messages of all streams. It is not a part of the Raft threads' inboxes, where a message
/// that takes seconds to arrive would keep those of other ranges out.
const PARTIAL_BYTES_MAX: u64 = 64 << 20;

/// Receives the presentations of other nodes, by which a copied data folder is detected
/// (`docs/internals/copied-folders.md`). Must not block.
pub type PresentationReceiver = Box<dyn Fn(wire::FolderProcess) + Send + Sync>;

/// Decodes the frames of a stream and delivers their messages.
pub struct RaftInbox {
    identity: NodeIdentity,
    receiver: Arc<dyn RaftReceiver>,
    presentations: PresentationReceiver,
    guarded_jobs: Arc<GuardedJobs>,
    streams: AtomicU64,
    partial_memory: ByteBudget,
    /// For each node of the cluster, the last receipt that it has asked for.
    receipts: Mutex<BTreeMap<NodeId, watch::Sender<u64>>>,
}

impl RaftInbox {
    pub fn new(
        identity: NodeIdentity,
        receiver: Arc<dyn RaftReceiver>,
        presentations: PresentationReceiver,
        guarded_jobs: Arc<GuardedJobs>,
    ) -> Self {
        Self {
            identity,
            receiver,
            presentations,
            guarded_jobs,
            streams: AtomicU64::new(0),
            partial_memory: ByteBudget::new(PARTIAL_BYTES_MAX),
            receipts: Mutex::default(),
        }
    }

    fn deliver(
        &self,
        from: NodeId,
        stream: StreamId,
        mut frame: wire::RaftMessages,
        pieces: &mut ReceivedPieces,
    ) -> Result<(), Status> {
        let wire::RaftMessages { reaches_placement, support, is_stalled, receipt, .. } = frame;
        let Some(support) = support else {
            metrics::DROPPED
                .with_label_values(&[dropped::MALFORMED])
                .inc_by(frame.messages.len() as u64);
            return Ok(());
        };
        if let Some(jobs) = frame.guarded_jobs.take() {
            self.guarded_jobs.update(Timestamp(jobs.version), jobs.ids);
        }
        let header = FrameHeader {
            from,
            stream,
            support,
            is_stalled,
            reaches_placement,
            disk: disk_state(frame.disk),
        };
        let epoch = self.receiver.receive_header(&header);
        if receipt != 0 {
            self.receipts.lock().entry(from).or_default().send_replace(receipt);
        }
        let piece = frame.piece.take();
        self.deliver_content(from, epoch, frame)?;
        if let Some(piece) = piece
            && let Some(content) = pieces.add(&piece, &self.partial_memory)?
        {
            self.deliver_content(from, epoch, content)?;
        }
        Ok(())
    }

    fn deliver_content(
        &self,
        from: NodeId,
        epoch: Option<SupportEpoch>,
        frame: wire::RaftMessages,
    ) -> Result<(), Status> {
        let wire::RaftMessages { messages, notices, .. } = frame;
        metrics::RECEIVED.inc_by((messages.len() + notices.len()) as u64);
        let mut decoded = Vec::with_capacity(messages.len());
        for message in &messages {
            let inbound = decode_inbound(from, message).inspect_err(|_| {
                metrics::DROPPED.with_label_values(&[dropped::MALFORMED]).inc();
            })?;
            if inbound.message.as_ref().is_none_or(may_be_sent) {
                decoded.push(inbound.in_epoch(epoch));
            } else {
                metrics::DROPPED.with_label_values(&[dropped::FORBIDDEN]).inc();
            }
        }
        self.receiver.deliver(decoded);
        if !notices.is_empty() {
            self.receiver.receive_notices(notices);
        }
        frame.presentation.into_iter().for_each(&self.presentations);
        for update in &frame.closed_timestamps {
            self.receiver.receive_closed_timestamps(from, epoch, update);
        }
        Ok(())
    }

    /// The receipts for a node's frames, beginning with the last one.
    pub(crate) fn receipts(
        &self,
        node_id: NodeId,
    ) -> impl Stream<Item = wire::RaftReceipt> + use<> {
        let mut newest = self.receipts.lock().entry(node_id).or_default().subscribe();
        newest.mark_changed();
        stream::unfold(newest, |mut newest| async move {
            newest.changed().await.ok()?;
            let receipt = *newest.borrow_and_update();
            Some((wire::RaftReceipt { receipt }, newest))
        })
    }

    /// Receives a stream until it ends.
    pub(crate) async fn receive(
        &self,
        mut frames: Streaming<wire::RaftMessages>,
    ) -> Result<(), Status> {
        let first = frames.next().await.transpose()?.unwrap_or_default();
        let from = check_hello(self.identity, first.hello.as_ref())?;
        if from == self.identity.node_id || from.get() == 0 {
            return Err(Status::invalid_argument("the stream has no valid sender id"));
        }
        let stream = StreamId(self.streams.fetch_add(1, Ordering::Relaxed) + 1);
        let mut pieces = ReceivedPieces::default();
        self.deliver(from, stream, first, &mut pieces)?;
        while let Some(frame) = frames.next().await.transpose()? {
            self.deliver(from, stream, frame, &mut pieces)?;
        }
        Ok(())
    }
}
