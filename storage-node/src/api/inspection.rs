//! The `Inspection` service: the state of this node, for administrators.

use crate::execution::state::ExecutionStates;
use rangedb_multiraft::store::Store;
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::inspection_server::Inspection;
use rangedb_proto::internal::v1::{InspectRequest, NodeContendedKeys};
use rangedb_proto::v1::{ContendedKey, InspectProcessResponse, ListContendedKeysRequest};
use rangedb_service::inspection::Inspector;
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::{Request, Response, Status};

pub(crate) struct InspectionService {
    pub inspector: Arc<Inspector>,
    pub states: Arc<ExecutionStates>,
    pub store: Store,
    pub destination: Destination,
}

impl Inspection for InspectionService {
    async fn inspect(
        &self,
        request: Request<InspectRequest>,
    ) -> Result<Response<InspectProcessResponse>, Status> {
        self.destination.admit(request.metadata())?;
        let mut in_ms = BTreeMap::new();
        for (id, time) in self.store.support().round_trips(self.store.now()) {
            in_ms.insert(id.get(), u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        }
        let load = self.states.load.lock().clone();
        let report =
            self.inspector.report_json_with(request.get_ref().details, in_ms, load).await?;
        Ok(Response::new(InspectProcessResponse { report }))
    }

    async fn list_contended_keys(
        &self,
        request: Request<ListContendedKeysRequest>,
    ) -> Result<Response<NodeContendedKeys>, Status> {
        self.destination.admit(request.metadata())?;
        let keys = self.states.conflicts.most_contended().into_iter();
        let keys = keys.map(|(key, conflicts)| ContendedKey { key, conflicts }).collect();
        Ok(Response::new(NodeContendedKeys { keys }))
    }
}
