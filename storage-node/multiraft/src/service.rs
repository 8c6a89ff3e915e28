//! The gRPC service `RaftTransport`: receives the Raft streams and snapshot streams of other nodes.

use crate::snapshot::SnapshotInbox;
use crate::transport::{NodeIdentity, PresentationReceiver, RaftInbox, RaftReceiver, check_hello};
use futures::stream::{BoxStream, StreamExt as _};
use rangedb_placement_client::GuardedJobs;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::raft_transport_server::{RaftTransport, RaftTransportServer};
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// Passes the incoming streams of other nodes to the inboxes for Raft messages and snapshots.
pub struct RaftTransportService {
    identity: NodeIdentity,
    messages: RaftInbox,
    snapshots: Arc<SnapshotInbox>,
    cancel: CancellationToken,
}

/// Creates the service for a gRPC server. Its streams end when `cancel` is cancelled.
pub fn raft_transport_service(
    identity: NodeIdentity,
    receiver: Arc<dyn RaftReceiver>,
    presentations: PresentationReceiver,
    guarded_jobs: Arc<GuardedJobs>,
    snapshots: Arc<SnapshotInbox>,
    cancel: CancellationToken,
) -> RaftTransportServer<RaftTransportService> {
    let messages = RaftInbox::new(identity, receiver, presentations, guarded_jobs);
    let service = RaftTransportService { identity, messages, snapshots, cancel };
    RaftTransportServer::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

impl RaftTransport for RaftTransportService {
    type ReceiptsStream = BoxStream<'static, Result<wire::RaftReceipt, Status>>;

    async fn raft(
        &self,
        request: Request<Streaming<wire::RaftMessages>>,
    ) -> Result<Response<wire::RaftStreamEnd>, Status> {
        tokio::select! {
            received = self.messages.receive(request.into_inner()) => received?,
            () = self.cancel.cancelled() => {}
        }
        Ok(Response::new(wire::RaftStreamEnd {}))
    }

    async fn receipts(
        &self,
        request: Request<wire::RaftHello>,
    ) -> Result<Response<Self::ReceiptsStream>, Status> {
        let receipts = self.messages.receipts(check_hello(self.identity, Some(request.get_ref()))?);
        Ok(Response::new(
            receipts.map(Ok).take_until(self.cancel.clone().cancelled_owned()).boxed(),
        ))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotPart>>,
    ) -> Result<Response<wire::SnapshotResponse>, Status> {
        tokio::select! {
            receipt = self.snapshots.receive(request.into_inner()) => receipt.map(Response::new),
            () = self.cancel.cancelled() => Err(Status::unavailable("the node is stopping")),
        }
    }

    async fn snapshot_progress(
        &self,
        request: Request<wire::SnapshotProgressRequest>,
    ) -> Result<Response<wire::SnapshotProgressResponse>, Status> {
        self.snapshots.progress(request.get_ref()).map(Response::new)
    }

    async fn ping(
        &self,
        request: Request<wire::RaftHello>,
    ) -> Result<Response<wire::PingResponse>, Status> {
        check_hello(self.identity, Some(request.get_ref()))?;
        Ok(Response::new(wire::PingResponse {}))
    }
}
