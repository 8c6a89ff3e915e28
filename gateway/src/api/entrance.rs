//! The tower layer that recognises the caller of every request, over gRPC and HTTP.
//!
//! Owns: which calls need no identity, and how many calls a caller may have open. Must not know: permissions.

use super::{AuditEvent, Auth, Caller, Outcome};
use crate::admission::{CallPlaces, LoadShedder, Origin, Priority};
use crate::errors::Failure;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use rangedb_service::calls::CallMemory;
use rangedb_service::grpc::ConnectionInfo;
use rangedb_service::traces;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;

/// Limits of a request that needs no identity.
const ANONYMOUS_BYTES_MAX: usize = 16 << 10;
const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(5);
/// One in this many open calls may be without an identity.
const ANONYMOUS_DIVISOR: usize = 8;
/// These calls have memory of their own.
const ADMINISTRATION: &str = "/rangedb.v1.Admin/";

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
    pub open_calls: OpenCalls,
}

/// The places for the open calls of all interfaces. Only a gateway that requires an identity uses them.
#[derive(Clone)]
pub struct OpenCalls {
    /// Shared out by identity.
    identified: CallPlaces,
    /// Shared out by address.
    anonymous: CallPlaces,
}

impl OpenCalls {
    #[must_use]
    pub fn new(memory: &CallMemory) -> Self {
        let all = memory.calls_max();
        let anonymous = all / ANONYMOUS_DIVISOR;
        Self { identified: CallPlaces::new(all - anonymous), anonymous: CallPlaces::new(anonymous) }
    }
}

/// Refuses calls without valid credentials. The others have their [`Caller`] in their extensions.
pub fn require_identity(routes: Router, layer: IdentityLayer) -> Router {
    routes.layer(from_fn_with_state(Arc::new(layer), serve))
}

async fn serve(State(layer): State<Arc<IdentityLayer>>, request: Request, next: Next) -> Response {
    let served = if layer.open_paths.contains(&request.uri().path()) {
        layer.serve_anonymous(request, next).await
    } else {
        layer.serve_identified(request, next).await
    };
    served.unwrap_or_else(|failure| (layer.refuse)(failure.into()))
}

impl IdentityLayer {
    /// Receives the whole request first: an outsider must not hold memory by a request that never ends.
    async fn serve_anonymous(&self, request: Request, next: Next) -> Result<Response, Failure> {
        if self.auth.records.is_none() {
            return Ok(next.run(request).await);
        }
        let address = request.extensions().get::<ConnectionInfo>().and_then(|it| it.address);
        let caller = BuildHasherDefault::<DefaultHasher>::new().hash_one(address.map(|it| it.ip()));
        let place = self.open_calls.anonymous.take(caller).ok_or(Failure::Overloaded)?;
        let (parts, body) = request.into_parts();
        let body = timeout(ANONYMOUS_TIMEOUT, to_bytes(body, ANONYMOUS_BYTES_MAX)).await;
        // If the connection has failed instead, the response is not sent.
        let body = body.map_err(|_| Failure::Overloaded)?.map_err(|_| Failure::TooLarge {
            message: format!("a request without a login has at most {ANONYMOUS_BYTES_MAX} bytes"),
        })?;
        Ok(place.hold_during(next.run(Request::from_parts(parts, Body::from(body))).await))
    }

    async fn serve_identified(
        &self,
        mut request: Request,
        next: Next,
    ) -> Result<Response, Failure> {
        let (connection, path) =
            (request.extensions().get::<ConnectionInfo>(), request.uri().path());
        let address = connection.and_then(|it| it.address).map(|it| it.ip());
        let caller = Caller::recognise(&self.auth, request.headers(), connection).inspect_err(
            |failure| {
                if matches!(failure, Failure::NotAuthenticated { .. }) {
                    let caller = address.map(|it| it.to_string()).unwrap_or_default();
                    let why = failure.to_string();
                    self.auth.audit.record(AuditEvent::new(&caller, path, Outcome::Refused, &why));
                }
            },
        )?;
        let origin = Origin {
            priority: Priority::of_call(request.headers()),
            caller: caller.number(address),
        };
        let backlog = tokio::runtime::Handle::current().metrics().global_queue_depth();
        if let Some(shedder) = &self.shedder
            && shedder.sheds(origin.caller, path, backlog)
        {
            return Ok(shedder.refuse(request).await);
        }
        let is_limited = self.auth.records.is_some()
            && !(path.starts_with(ADMINISTRATION) && caller.may_administer().is_ok());
        let place = is_limited.then(|| self.open_calls.identified.take(origin.caller));
        let place = place.map(|place| place.ok_or(Failure::Overloaded)).transpose()?;
        request.extensions_mut().insert(caller);
        // Only known callers can have their calls traced.
        let response = origin.scope(traces::serve_call(request, next)).await;
        if let Some(shedder) = &self.shedder {
            shedder.record_response(origin.caller, &response);
        }
        Ok(match place {
            Some(place) => place.hold_during(response),
            None => response,
        })
    }
}
