//! The `Inspection` service: the state of this node, for administrators.

use crate::execution::state::ConflictCounts;
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::inspection_server::{Inspection, InspectionServer};
use rangedb_proto::internal::v1::{InspectRequest, NodeContendedKeys};
use rangedb_proto::v1::{ContendedKey, InspectProcessResponse, ListContendedKeysRequest};
use rangedb_service::inspection::Inspector;
use std::sync::Arc;
use tonic::{Request, Response, Status};

pub(crate) struct InspectionService {
    inspector: Arc<Inspector>,
    conflicts: Arc<ConflictCounts>,
    destination: Destination,
}

pub(crate) fn server(
    inspector: Arc<Inspector>,
    conflicts: Arc<ConflictCounts>,
    destination: Destination,
) -> InspectionServer<InspectionService> {
    InspectionServer::new(InspectionService { inspector, conflicts, destination })
}

impl Inspection for InspectionService {
    async fn inspect(
        &self,
        request: Request<InspectRequest>,
    ) -> Result<Response<InspectProcessResponse>, Status> {
        self.destination.admit(request.metadata())?;
        let report = self.inspector.report_json(request.get_ref().details).await?;
        Ok(Response::new(InspectProcessResponse { report }))
    }

    async fn list_contended_keys(
        &self,
        request: Request<ListContendedKeysRequest>,
    ) -> Result<Response<NodeContendedKeys>, Status> {
        self.destination.admit(request.metadata())?;
        let keys = self.conflicts.most_contended().into_iter();
        let keys = keys.map(|(key, conflicts)| ContendedKey { key, conflicts }).collect();
        Ok(Response::new(NodeContendedKeys { keys }))
    }
}
