//! Refuses the calls of a client that expects another cluster (docs/internals/gateway.md).
//!
//! Invariants: a refused call has no effect; the refusal names this cluster, so a client that expects none learns it.
//!
//! Clients ask all their gateways in this way, so the refusal also says whether this one is beside most leaders.

use super::grpc::{CLUSTER_ID_METADATA, LEADS_METADATA};
use axum::http::{HeaderMap, HeaderName};
use rangedb_gateway_core::dispatch::Dispatcher;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::nodes::Nodes;
use rangedb_gateway_core::routing::Routes;
use std::sync::{Arc, OnceLock};
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

/// The id of the cluster for which a call is meant, or any other text to ask for it.
static EXPECTED_CLUSTER: HeaderName = HeaderName::from_static("rangedb-expected-cluster");

/// The cluster of this gateway, which never changes once it is known.
pub struct OwnCluster {
    routes: Arc<Routes>,
    nodes: Arc<Nodes>,
    id: OnceLock<AsciiMetadataValue>,
}

impl OwnCluster {
    pub fn new(Dispatcher { routes, nodes, .. }: &Dispatcher) -> Self {
        Self { routes: Arc::clone(routes), nodes: Arc::clone(nodes), id: OnceLock::new() }
    }

    /// Passes a call that names this cluster, or none.
    pub fn admit(&self, headers: &HeaderMap) -> Result<(), Status> {
        let Some(expected) = headers.get(&EXPECTED_CLUSTER) else { return Ok(()) };
        let Some(own) = self.id() else {
            let why = "this gateway has not found its cluster yet".to_owned();
            return Err(Failure::PlacementUnavailable { why }.into());
        };
        if own.as_encoded_bytes() == expected.as_bytes() {
            return Ok(());
        }
        let mut refusal = Status::from(Failure::OtherCluster);
        refusal.metadata_mut().insert(CLUSTER_ID_METADATA, own.clone());
        if self.nodes.local().is_some_and(|node| self.routes.are_mostly_led_by(node)) {
            refusal.metadata_mut().insert(LEADS_METADATA, AsciiMetadataValue::from_static("true"));
        }
        Err(refusal)
    }

    fn id(&self) -> Option<&AsciiMetadataValue> {
        self.id.get().or_else(|| {
            let id = self.routes.cluster_id()?.to_string().parse().ok()?;
            Some(self.id.get_or_init(|| id))
        })
    }
}
