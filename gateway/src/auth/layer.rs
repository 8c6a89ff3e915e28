//! The tower layer that recognises the caller of every request, over gRPC and HTTP.
//!
//! Owns: which calls need no identity. Must not know: permissions.

use super::{AuditEvent, Auth, Caller, Outcome};
use crate::admission::{LoadShedder, Origin, Priority};
use crate::errors::Failure;
use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use rangedb_service::grpc::ConnectionInfo;
use rangedb_service::traces;
use std::sync::Arc;
use tonic::Status;

/// How an interface recognises callers.
#[derive(Clone)]
pub struct IdentityLayer {
    pub auth: Arc<Auth>,
    /// Paths of calls that need no identity.
    pub open_paths: &'static [&'static str],
    /// Converts the status of a refused call into its response.
    pub refuse: fn(Status) -> Response,
    /// Only for gRPC. It is applied here, because a layer of its own would cost every call.
    pub shedder: Option<Arc<LoadShedder>>,
}

/// Refuses calls without valid credentials. The others have their [`Caller`] in their extensions.
pub fn require_identity(routes: Router, layer: IdentityLayer) -> Router {
    routes.layer(from_fn_with_state(layer, serve))
}

async fn serve(State(layer): State<IdentityLayer>, mut request: Request, next: Next) -> Response {
    if layer.open_paths.contains(&request.uri().path()) {
        return next.run(request).await;
    }
    let connection = request.extensions().get::<ConnectionInfo>();
    match Caller::recognise(&layer.auth, request.headers(), connection) {
        Ok(caller) => {
            let address = connection.and_then(|it| it.address).map(|it| it.ip());
            let origin = Origin {
                priority: Priority::of_call(request.headers()),
                caller: caller.number(address),
            };
            let backlog = tokio::runtime::Handle::current().metrics().global_queue_depth();
            if let Some(shedder) = &layer.shedder
                && shedder.sheds(origin.caller, request.uri().path(), backlog)
            {
                return shedder.refuse(request).await;
            }
            request.extensions_mut().insert(caller);
            // Only known callers can have their calls traced.
            let response = origin.scope(traces::serve_call(request, next)).await;
            if let Some(shedder) = &layer.shedder {
                shedder.record_response(origin.caller, &response);
            }
            response
        }
        Err(failure) => {
            if matches!(failure, Failure::NotAuthenticated { .. }) {
                let address = connection.and_then(|it| it.address).map(|it| it.ip().to_string());
                let caller = address.unwrap_or_default();
                let (path, why) = (request.uri().path(), failure.to_string());
                layer.auth.audit.record(AuditEvent::new(&caller, path, Outcome::Refused, &why));
            }
            (layer.refuse)(failure.into())
        }
    }
}
