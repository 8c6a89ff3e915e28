//! The `Incarnations` service: answers the presentations of peers.

use crate::check::{FolderCheck, Phase};
use crate::incarnation::{FolderProcess, SeenIncarnation};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::incarnations_server::{Incarnations, IncarnationsServer};
use rangedb_service::grpc::{ConnectionInfo, PeerIdentity, ProcessKind, ProcessKinds};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// Several times the size of the largest valid request.
pub(crate) const REQUEST_BYTES_MAX: usize = 16 << 10;

/// The service of one process.
pub struct Service(pub(crate) Arc<FolderCheck>);

impl FolderCheck {
    /// The service for peers. The process must serve it before it is admitted: its peers may be starting, too.
    pub fn grpc_service(self: &Arc<Self>) -> IncarnationsServer<Service> {
        IncarnationsServer::new(Service(Arc::clone(self)))
            .max_decoding_message_size(REQUEST_BYTES_MAX)
    }
}

/// The kinds of processes that the caller may speak for. Without certificates, all.
fn certified_kinds<T>(request: &Request<T>) -> ProcessKinds {
    match request.extensions().get::<ConnectionInfo>().and_then(|it| it.peer.as_ref()) {
        Some(PeerIdentity::Process(kinds)) => *kinds,
        Some(PeerIdentity::Client(_)) => ProcessKinds::NONE,
        None => ProcessKinds::ALL,
    }
}

impl Incarnations for Service {
    async fn exchange(
        &self,
        request: Request<wire::ExchangeRequest>,
    ) -> Result<Response<wire::ExchangeResponse>, Status> {
        let check = &self.0;
        if !check.options.is_enabled {
            return Err(Status::unimplemented("this process does not check data folders"));
        }
        let may_be_member = certified_kinds(&request).contains(ProcessKind::Placement);
        let wire::ExchangeRequest { caller, claims, callee } = request.into_inner();
        let caller = FolderProcess::decode(caller)
            .ok_or_else(|| Status::invalid_argument("the request has no valid caller"))?;
        if caller.kind() == ProcessKind::Placement.name() && !may_be_member {
            return Err(Status::permission_denied("the caller is no placement member"));
        }
        let clusters = [&check.process().cluster_id, &caller.cluster_id];
        if clusters[0] != clusters[1] && clusters.iter().all(|id| !id.is_empty()) {
            return Err(Status::failed_precondition("this process belongs to another cluster"));
        }
        // The certificate of a storage node must not be enough to stop a member that serves.
        let may_object = may_be_member
            || check.options.kind != ProcessKind::Placement
            || check.phase() == Phase::Starting;
        if let Some(seen) = SeenIncarnation::decode(callee).filter(|_| may_object) {
            check.check_own_lineage(&seen, &caller.address);
        }
        if matches!(check.phase(), Phase::Refused(_)) {
            return Err(Status::unavailable("this process is ending"));
        }
        let mut response = wire::ExchangeResponse::default();
        if caller.folder != check.folder {
            let is_outdated = check.observe(&caller).await.is_some();
            let mut seen = check.seen.lock();
            if !is_outdated && caller.incarnation().is_none() {
                response.rival = seen.claim(&caller, claims, Instant::now());
            }
            response.caller = seen.newest(&caller.folder).cloned().map(Into::into);
        }
        response.callee = Some(check.process().into());
        Ok(Response::new(response))
    }
}
