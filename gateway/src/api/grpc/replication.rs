//! The public services `Replication` and `ReplicationSource`.

use super::backups::audited;
use crate::auth::{Authorized, Caller, OpenCall, Protected};
use futures::stream::{self, BoxStream, StreamExt as _};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_jobs::links::{ExportCall, ExportCaller, LinkError, Replication};
use rangedb_proto::internal::gateway::replication_server::Replication as ReplicationCalls;
use rangedb_proto::internal::gateway::replication_source_server::ReplicationSource;
use rangedb_proto::v1::{
    AllowReplicationRequest, ChecksumExportRequest, ChecksumExportResponse, CreateLinkRequest,
    DescribeExportRequest, DescribeExportResponse, ExportChanges, ExportPage, ExportReader,
    FreezeExportRequest, GetReplicationStatusRequest, HoldExportRequest, HoldExportResponse,
    PauseLinkRequest, PromoteLinkRequest, RangeRequest, ReadExportChangesRequest,
    ReadExportPagesRequest, RemoveReplicationRequest, RemoveReplicationResponse, ReplicationExport,
    ReplicationLink, ReplicationStatus, ResumeLinkRequest, ResyncLinkRequest, ThawExportRequest,
    VerifyLinkRequest, VerifyLinkResponse,
};
use rangedb_types::Timestamp;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

/// Each holds a few pages in memory. A link has one; that of a lost connection stays for some seconds.
/// A call that compares keys counts as one.
const STREAMS_MAX: usize = 32;

type Answer<T> = Result<Response<T>, Status>;
type Messages<T> = BoxStream<'static, Result<T, Status>>;

#[tonic::async_trait]
impl ExportCaller for OpenCall<RangeRequest> {
    fn check_permission(&mut self) -> Result<(), Failure> {
        self.check_again()
    }

    async fn check_and_charge(&mut self) -> Result<(), Failure> {
        self.check().await
    }

    fn record_refusal(&self, failure: &Failure) {
        self.caller().record_refusal(failure);
    }

    async fn record_change(&self, call: &str, target: &str) -> Result<(), Failure> {
        self.caller().record_change(call, target).await
    }
}

/// The services for links and exports.
#[derive(Clone)]
pub struct ReplicationService {
    cluster: Replication,
    streams: Arc<Semaphore>,
    stop: CancellationToken,
}

impl ReplicationService {
    /// Streams end when `stop` is cancelled.
    pub fn new(cluster: Replication, stop: CancellationToken) -> Self {
        Self { cluster, streams: Arc::new(Semaphore::new(STREAMS_MAX)), stop }
    }

    /// Checks a request of a target, and opens the export that its `reader` names.
    async fn open_export<M: Protected>(
        &self,
        request: Request<M>,
        reader: fn(&mut M) -> Option<ExportReader>,
    ) -> Result<(ExportCall, M), Status> {
        let (caller, mut request) = Authorized::check(request)?.into_parts();
        Ok((self.open_as(caller, reader(&mut request)).await?, request))
    }

    async fn open_as(
        &self,
        caller: Caller,
        reader: Option<ExportReader>,
    ) -> Result<ExportCall, LinkError> {
        ExportCall::open(self.cluster.clone(), |read| OpenCall::new(caller, read), reader).await
    }

    fn take_place(&self) -> Result<OwnedSemaphorePermit, Failure> {
        Arc::clone(&self.streams).try_acquire_owned().map_err(|_| Failure::AtCapacity {
            message: format!(
                "a gateway serves at most {STREAMS_MAX} streams and comparisons of links at a time, which no setting changes; use another gateway"
            ),
        })
    }

    fn send<T: Send + 'static>(
        &self,
        messages: BoxStream<'static, Result<T, LinkError>>,
    ) -> Result<Response<Messages<T>>, Failure> {
        let place = self.take_place()?;
        let open = (messages, self.stop.clone(), place);
        let messages = stream::try_unfold(open, |(mut messages, stop, place)| async move {
            let next = stop.run_until_cancelled(messages.next()).await;
            let next = next.ok_or_else(|| Status::unavailable("the gateway is stopping"))?;
            Ok::<_, Status>(next.transpose()?.map(|message| (message, (messages, stop, place))))
        });
        Ok(Response::new(messages.boxed()))
    }
}

impl ReplicationCalls for ReplicationService {
    async fn allow_replication(
        &self,
        request: Request<AllowReplicationRequest>,
    ) -> Answer<ReplicationExport> {
        Ok(Response::new(self.cluster.allow(audited(request).await?).await?))
    }

    async fn create_link(&self, request: Request<CreateLinkRequest>) -> Answer<ReplicationLink> {
        Ok(Response::new(self.cluster.create(audited(request).await?).await?))
    }

    async fn get_replication_status(
        &self,
        request: Request<GetReplicationStatusRequest>,
    ) -> Answer<ReplicationStatus> {
        Authorized::check(request)?;
        Ok(Response::new(self.cluster.status().await?))
    }

    async fn pause_link(&self, request: Request<PauseLinkRequest>) -> Answer<ReplicationLink> {
        Ok(Response::new(self.cluster.pause(audited(request).await?.name).await?))
    }

    async fn resume_link(&self, request: Request<ResumeLinkRequest>) -> Answer<ReplicationLink> {
        Ok(Response::new(self.cluster.resume(audited(request).await?.name).await?))
    }

    async fn resync_link(&self, request: Request<ResyncLinkRequest>) -> Answer<ReplicationLink> {
        Ok(Response::new(self.cluster.resync(audited(request).await?.name).await?))
    }

    async fn promote_link(&self, request: Request<PromoteLinkRequest>) -> Answer<ReplicationLink> {
        Ok(Response::new(self.cluster.promote(audited(request).await?).await?))
    }

    async fn remove_replication(
        &self,
        request: Request<RemoveReplicationRequest>,
    ) -> Answer<RemoveReplicationResponse> {
        Ok(Response::new(self.cluster.remove(audited(request).await?).await?))
    }

    async fn freeze_export(
        &self,
        request: Request<FreezeExportRequest>,
    ) -> Answer<ReplicationExport> {
        Ok(Response::new(self.cluster.freeze(audited(request).await?).await?))
    }

    async fn thaw_export(&self, request: Request<ThawExportRequest>) -> Answer<ReplicationExport> {
        Ok(Response::new(self.cluster.thaw(audited(request).await?).await?))
    }

    async fn verify_link(&self, request: Request<VerifyLinkRequest>) -> Answer<VerifyLinkResponse> {
        let request = Authorized::check(request)?.into_inner();
        let _place = self.take_place()?;
        Ok(Response::new(self.cluster.verify(request).await?))
    }
}

impl ReplicationSource for ReplicationService {
    type ReadExportPagesStream = Messages<ExportPage>;
    type ReadExportChangesStream = Messages<ExportChanges>;

    async fn describe_export(
        &self,
        request: Request<DescribeExportRequest>,
    ) -> Answer<DescribeExportResponse> {
        let (call, request) = self.open_export(request, |it| it.reader.take()).await?;
        Ok(Response::new(call.describe(request.confirm_two_way).await?))
    }

    async fn hold_export(&self, request: Request<HoldExportRequest>) -> Answer<HoldExportResponse> {
        let (call, request) = self.open_export(request, |it| it.reader.take()).await?;
        Ok(Response::new(call.hold(Timestamp(request.version)).await?))
    }

    async fn checksum_export(
        &self,
        request: Request<ChecksumExportRequest>,
    ) -> Answer<ChecksumExportResponse> {
        let (call, request) = self.open_export(request, |it| it.reader.take()).await?;
        let _place = self.take_place()?;
        Ok(Response::new(call.checksums(&request).await?))
    }

    async fn read_export_pages(
        &self,
        request: Request<ReadExportPagesRequest>,
    ) -> Answer<Self::ReadExportPagesStream> {
        let (call, request) = self.open_export(request, |it| it.reader.take()).await?;
        let pages = call.pages(Timestamp(request.version), &request.start).await?;
        Ok(self.send(pages)?)
    }

    async fn read_export_changes(
        &self,
        request: Request<ReadExportChangesRequest>,
    ) -> Answer<Self::ReadExportChangesStream> {
        let (call, request) = self.open_export(request, |it| it.reader.take()).await?;
        Ok(self.send(call.changes(Timestamp(request.after_version), request.two_way))?)
    }
}
