//! The public services `Replication` and `ReplicationSource`. Owns: the audit log, and the number and end of streams.
//! Must not know: how links are checked or executed.

use super::backups::audited;
use crate::auth::Authorized;
use futures::stream::{self, BoxStream, StreamExt as _};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_jobs::links::{ExportCall, LinkError, LostHistory, Replication};
use rangedb_proto::v1::replication_server::Replication as ReplicationCalls;
use rangedb_proto::v1::replication_source_server::ReplicationSource;
use rangedb_proto::v1::{
    AllowReplicationRequest, ChecksumExportRequest, ChecksumExportResponse, CreateLinkRequest,
    DescribeExportRequest, DescribeExportResponse, ExportChanges, ExportPage, FreezeExportRequest,
    GetReplicationStatusRequest, HoldExportRequest, HoldExportResponse, PauseLinkRequest,
    PromoteLinkRequest, ReadExportChangesRequest, ReadExportPagesRequest, RemoveReplicationRequest,
    RemoveReplicationResponse, ReplicationExport, ReplicationLink, ReplicationStatus,
    ResumeLinkRequest, ResyncLinkRequest, ThawExportRequest, VerifyLinkRequest, VerifyLinkResponse,
};
use rangedb_types::Timestamp;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Response, Status};

/// Each holds a few pages in memory. A link has one; that of a lost connection stays for some seconds.
/// A call that compares keys counts as one.
const STREAMS_MAX: usize = 32;

type Answer<T> = Result<Response<T>, Status>;
type Messages<T> = BoxStream<'static, Result<T, Status>>;

impl From<LinkError> for Status {
    fn from(error: LinkError) -> Self {
        match error {
            LinkError::Local(error) => error.into(),
            LinkError::Unavailable(message) => {
                Failure::ChangeRefused { code: Code::Unavailable, message }.into()
            }
            LinkError::LostHistory { cause, oldest } => {
                let mut status = Self::from(Failure::VersionTooOld { oldest });
                let cause = AsciiMetadataValue::from_static(cause.name());
                status.metadata_mut().insert(LostHistory::METADATA, cause);
                status
            }
            LinkError::Source(message) | LinkError::Gap(message) => {
                Failure::ChangeRefused { code: Code::FailedPrecondition, message }.into()
            }
        }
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
    #[must_use]
    pub fn new(cluster: Replication, stop: CancellationToken) -> Self {
        Self { cluster, streams: Arc::new(Semaphore::new(STREAMS_MAX)), stop }
    }

    fn send<T: Send + 'static>(
        &self,
        messages: BoxStream<'static, Result<T, LinkError>>,
    ) -> Result<Response<Messages<T>>, Failure> {
        let place =
            Arc::clone(&self.streams).try_acquire_owned().map_err(|_| Failure::Overloaded)?;
        let open = (messages, self.stop.clone(), place);
        let messages = stream::try_unfold(open, |(mut messages, stop, place)| async move {
            let next = stop.run_until_cancelled(messages.next()).await;
            let next = next.ok_or_else(|| Status::unavailable("the gateway is stopping"))?;
            Ok::<_, Status>(next.transpose()?.map(|message| (message, (messages, stop, place))))
        });
        Ok(Response::new(messages.boxed()))
    }
}

#[tonic::async_trait]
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
        let _place = self.streams.try_acquire().map_err(|_| Failure::Overloaded)?;
        Ok(Response::new(self.cluster.verify(request).await?))
    }
}

#[tonic::async_trait]
impl ReplicationSource for ReplicationService {
    type ReadExportPagesStream = Messages<ExportPage>;
    type ReadExportChangesStream = Messages<ExportChanges>;

    async fn describe_export(
        &self,
        request: Request<DescribeExportRequest>,
    ) -> Answer<DescribeExportResponse> {
        let (caller, request) = Authorized::check(request)?.into_parts();
        let call = ExportCall::open(self.cluster.clone(), caller, request.reader).await?;
        Ok(Response::new(call.describe(request.confirm_two_way).await?))
    }

    async fn hold_export(&self, request: Request<HoldExportRequest>) -> Answer<HoldExportResponse> {
        let (caller, request) = Authorized::check(request)?.into_parts();
        let call = ExportCall::open(self.cluster.clone(), caller, request.reader).await?;
        Ok(Response::new(call.hold(Timestamp(request.version)).await?))
    }

    async fn checksum_export(
        &self,
        request: Request<ChecksumExportRequest>,
    ) -> Answer<ChecksumExportResponse> {
        let (caller, mut request) = Authorized::check(request)?.into_parts();
        let call = ExportCall::open(self.cluster.clone(), caller, request.reader.take()).await?;
        let _place = self.streams.try_acquire().map_err(|_| Failure::Overloaded)?;
        Ok(Response::new(call.checksums(&request).await?))
    }

    async fn read_export_pages(
        &self,
        request: Request<ReadExportPagesRequest>,
    ) -> Answer<Self::ReadExportPagesStream> {
        let (caller, request) = Authorized::check(request)?.into_parts();
        let call = ExportCall::open(self.cluster.clone(), caller, request.reader).await?;
        let pages = call.pages(Timestamp(request.version), &request.start).await?;
        Ok(self.send(pages)?)
    }

    async fn read_export_changes(
        &self,
        request: Request<ReadExportChangesRequest>,
    ) -> Answer<Self::ReadExportChangesStream> {
        let (caller, request) = Authorized::check(request)?.into_parts();
        let call = ExportCall::open(self.cluster.clone(), caller, request.reader).await?;
        Ok(self.send(call.changes(Timestamp(request.after_version), request.two_way))?)
    }
}
