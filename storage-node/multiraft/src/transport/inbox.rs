//! Receives the Raft streams of other nodes.

use super::metrics::{Metrics, dropped};
use super::wire::{check_hello, decode_inbound, may_be_sent};
use super::{NodeIdentity, RaftReceiver};
use futures::StreamExt as _;
use rangedb_proto::convert::disk_state;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::NodeId;
use std::sync::Arc;
use tonic::{Status, Streaming};

/// Decodes the frames of a stream and delivers their messages.
pub struct RaftInbox {
    identity: NodeIdentity,
    receiver: Arc<dyn RaftReceiver>,
}

impl RaftInbox {
    #[must_use]
    pub fn new(identity: NodeIdentity, receiver: Arc<dyn RaftReceiver>) -> Self {
        Self { identity, receiver }
    }

    fn deliver(&self, from: NodeId, messages: &[wire::RaftMessage]) -> Result<(), Status> {
        let metrics = Metrics::get();
        metrics.received.inc_by(messages.len() as u64);
        for message in messages {
            let inbound = decode_inbound(from, message).inspect_err(|_| {
                metrics.dropped.with_label_values(&[dropped::MALFORMED]).inc();
            })?;
            if inbound.message.as_ref().is_none_or(may_be_sent) {
                self.receiver.deliver(inbound);
            } else {
                metrics.dropped.with_label_values(&[dropped::FORBIDDEN]).inc();
            }
        }
        Ok(())
    }

    /// Receives a stream until it ends.
    ///
    /// # Errors
    /// The stream broke, or its sender is not another node of this cluster.
    pub(crate) async fn receive(
        &self,
        mut frames: Streaming<wire::RaftMessages>,
    ) -> Result<(), Status> {
        let first = frames.next().await.transpose()?.unwrap_or_default();
        let from = check_hello(self.identity, first.hello.as_ref())?;
        if from == self.identity.node_id || from.get() == 0 {
            return Err(Status::invalid_argument("the stream has no valid sender id"));
        }
        self.receiver.stream_opened(from);
        self.receiver.disk_state_received(from, disk_state(first.disk));
        self.deliver(from, &first.messages)?;
        while let Some(frame) = frames.next().await.transpose()? {
            if !frame.is_stalled {
                self.receiver.frame_received(from);
            }
            self.receiver.disk_state_received(from, disk_state(frame.disk));
            self.deliver(from, &frame.messages)?;
        }
        Ok(())
    }
}
