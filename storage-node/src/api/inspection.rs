//! The `Inspection` service: the state of this node, for administrators.

use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::InspectRequest;
use rangedb_proto::internal::v1::inspection_server::{Inspection, InspectionServer};
use rangedb_proto::v1::InspectProcessResponse;
use rangedb_service::inspection::Inspector;
use std::sync::Arc;
use tonic::{Request, Response, Status};

pub(crate) struct InspectionService {
    inspector: Arc<Inspector>,
    destination: Destination,
}

pub(crate) fn server(
    inspector: Arc<Inspector>,
    destination: Destination,
) -> InspectionServer<InspectionService> {
    InspectionServer::new(InspectionService { inspector, destination })
}

#[tonic::async_trait]
impl Inspection for InspectionService {
    async fn inspect(
        &self,
        request: Request<InspectRequest>,
    ) -> Result<Response<InspectProcessResponse>, Status> {
        self.destination.admit(request.metadata())?;
        let report = self.inspector.report_json(request.get_ref().details).await?;
        Ok(Response::new(InspectProcessResponse { report }))
    }
}
