//! The `Inspection` service: the state of this member, for administrators.

use crate::consensus::Consensus;
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::inspection_server::Inspection;
use rangedb_proto::internal::v1::{InspectRequest, NodeContendedKeys};
use rangedb_proto::v1::{InspectProcessResponse, ListContendedKeysRequest};
use rangedb_service::inspection::Inspector;
use std::sync::Arc;
use tonic::{Request, Response, Status};

pub(crate) struct InspectionService {
    pub(crate) inspector: Arc<Inspector>,
    pub(crate) consensus: Arc<Consensus>,
}

impl Inspection for InspectionService {
    async fn inspect(
        &self,
        request: Request<InspectRequest>,
    ) -> Result<Response<InspectProcessResponse>, Status> {
        Destination::placement(self.consensus.cluster_id()).admit(request.metadata())?;
        let report = self.inspector.report_json(request.get_ref().details).await?;
        Ok(Response::new(InspectProcessResponse { report }))
    }

    async fn list_contended_keys(
        &self,
        request: Request<ListContendedKeysRequest>,
    ) -> Result<Response<NodeContendedKeys>, Status> {
        Destination::placement(self.consensus.cluster_id()).admit(request.metadata())?;
        Ok(Response::new(NodeContendedKeys::default()))
    }
}
