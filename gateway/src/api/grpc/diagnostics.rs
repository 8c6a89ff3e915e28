//! The public `Diagnostics` service.

use crate::api::inspection::KnownProcesses;
use crate::auth::Authorized;
use rangedb_gateway_core::admission::deadline;
use rangedb_proto::internal::gateway::diagnostics_server::Diagnostics;
use rangedb_proto::v1::{
    InspectProcessRequest, InspectProcessResponse, ListContendedKeysRequest,
    ListContendedKeysResponse, ListProcessesRequest, ListProcessesResponse,
};
use rangedb_service::budget::halfway;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// Time limit of a call without a deadline.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);

pub struct DiagnosticsService(pub Arc<KnownProcesses>);

impl Diagnostics for DiagnosticsService {
    async fn list_processes(
        &self,
        request: Request<ListProcessesRequest>,
    ) -> Result<Response<ListProcessesResponse>, Status> {
        Authorized::check(request)?;
        Ok(Response::new(self.0.list()))
    }

    async fn inspect_process(
        &self,
        request: Request<InspectProcessRequest>,
    ) -> Result<Response<InspectProcessResponse>, Status> {
        let request = Authorized::check(request)?;
        let deadline = deadline::for_call(request.metadata(), INSPECT_TIMEOUT)?;
        let report = self.0.report(request.into_inner(), deadline).await?;
        Ok(Response::new(InspectProcessResponse { report }))
    }

    async fn list_contended_keys(
        &self,
        request: Request<ListContendedKeysRequest>,
    ) -> Result<Response<ListContendedKeysResponse>, Status> {
        let request = Authorized::check(request)?;
        let deadline = deadline::for_call(request.metadata(), INSPECT_TIMEOUT)?;
        // Nodes get half of the time, so that a frozen one does not fail the call.
        Ok(Response::new(self.0.contended_keys(halfway(deadline)).await))
    }
}
