//! The port with etcd's v3 API, over gRPC and JSON (`docs/etcd.md`).
//!
//! Owns: which transport gets a request, and what both share: the [`Entrance`], credentials in etcd's form, and the
//! limit of a message. Must not know: what the calls of a store do. Invariant: a call is admitted, limited, audited and
//! counted by the same means as a native one.

mod calls;
mod grpc;
mod json;
pub mod listener;
mod login;
mod members;

pub use members::Members;

use crate::encoding::{Chunks, ROUTES, Schema};
use crate::{Error, Store};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Version, header};
use axum::response::Response;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use rangedb_gateway::api::grpc::AuthService;
use rangedb_gateway::api::rest::HttpCalls;
use rangedb_gateway::api::{Entrance, Interface, rest};
use rangedb_gateway::auth::Auth;
use rangedb_gateway::settings::Settings;
use rangedb_gateway_core::metrics::{CallSeries, Metrics};
use rangedb_service::Health;
use rangedb_service::calls::{CallMemory, Protocol};
use rangedb_service::grpc::PortService;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::codegen::Service as _;
use tonic::service::Routes;
use tonic::{Code, Status};

/// As in etcd, a message may be this much longer than a request that writes.
const MESSAGE_EXTRA_BYTES: usize = 512 << 10;

/// What the port uses of its gateway.
pub struct EtcdParts {
    pub store: Arc<Store>,
    pub members: Members,
    pub auth: Arc<Auth>,
    pub logins: Arc<AuthService>,
    pub memory: CallMemory,
    pub health: Health,
    /// The service of gRPC's health checks.
    pub grpc_health: Routes,
}

/// Both transports of the port.
pub struct EtcdPort {
    port: Arc<Port>,
    json: Router,
}

/// What the calls of both transports share.
struct Port {
    parts: EtcdParts,
    entrance: Entrance,
    grpc: Interface,
    schema: Schema,
    /// In the order of `ROUTES`.
    series: Vec<CallSeries>,
    message_bytes_max: usize,
    request_timeout: Duration,
    version: String,
    /// Ends streams, and calls that wait for a lock.
    stop: CancellationToken,
}

impl EtcdPort {
    /// `is_loopback`: the port is on loopback only. `origins`: those of `cors_origins`.
    #[must_use]
    pub fn new(
        parts: EtcdParts,
        settings: &Settings,
        calls: &HttpCalls,
        is_loopback: bool,
        origins: Vec<String>,
    ) -> Self {
        let message_bytes_max = settings.etcd_request_bytes_max.as_usize() + MESSAGE_EXTRA_BYTES;
        let (protocol, metrics) = (Protocol::Grpc { message_bytes_max }, Metrics::shared());
        let port = Arc::new(Port {
            parts,
            entrance: calls.entrance.with_streams(&grpc::STREAMS),
            grpc: Interface { protocol, open_paths: &grpc::OPEN_PATHS, refuse },
            schema: Schema::default(),
            series: ROUTES.iter().map(|route| metrics.series_of(route.label)).collect(),
            message_bytes_max,
            request_timeout: settings.request_timeout.get(),
            version: settings.etcd_version.clone(),
            stop: calls.stop.clone(),
        });
        let json = Router::new().fallback(json::serve).with_state(Arc::clone(&port));
        Self { port, json: rest::allow_origins(rest::protect(json, calls, is_loopback), origins) }
    }
}

impl PortService for EtcdPort {
    fn serve(self: Arc<Self>, mut request: Request) -> BoxFuture<'static, Response> {
        let content = request.headers().get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
        // A page in a browser can name any content type, but uses HTTP/2 only with a certificate for its own host.
        let is_grpc = request.version() == Version::HTTP_2
            && content.is_some_and(|content| content.starts_with(b"application/grpc"));
        if is_grpc {
            return grpc::serve(Arc::clone(&self.port), request).boxed();
        }
        // The connection has replaced the authority of HTTP/2 by a dummy, which the check for pages would refuse.
        if request.version() == Version::HTTP_2
            && let Some(path) = request.uri().path_and_query().cloned()
        {
            *request.uri_mut() = path.into();
        }
        self.json.clone().call(request).map(|Ok(response)| response).boxed()
    }
}

/// In the extensions of the response to a call that the entrance has refused.
#[derive(Clone)]
struct Refused(Status);

fn refuse(status: Status) -> Response {
    let mut response = Response::default();
    response.extensions_mut().insert(Refused(status));
    response
}

impl Port {
    /// Passes a request through the entrance to `service`.
    async fn admit<F: Future<Output = Response>>(
        &self,
        interface: &Interface,
        mut request: Request,
        service: impl FnOnce(Request) -> F,
    ) -> Result<Response, Error> {
        self.parts.members.set_ids(&self.parts.store);
        let has_token = write_as_bearer(request.headers_mut());
        let mut response = self.entrance.serve(interface, request, (), service).await;
        match response.extensions_mut().remove::<Refused>() {
            None => Ok(response),
            // Clients log in after this error.
            Some(Refused(status)) if status.code() == Code::Unauthenticated && !has_token => {
                Err(Error::UserEmpty)
            }
            Some(Refused(status)) => Err(to_error(&status)),
        }
    }
}

/// etcd's clients send a bare token in `token` or `authorization`. False if there is none.
fn write_as_bearer(headers: &mut HeaderMap) -> bool {
    let given = headers.get("token").or_else(|| headers.get(header::AUTHORIZATION));
    let Some(given) = given.map(HeaderValue::as_bytes) else { return false };
    if !given.contains(&b' ')
        && let Ok(bearer) = HeaderValue::from_bytes(&[b"Bearer ", given].concat())
    {
        headers.insert(header::AUTHORIZATION, bearer);
    }
    true
}

/// Translates a refusal of the entrance, of the limits of a transfer, or of a login.
fn to_error(status: &Status) -> Error {
    match status.code() {
        Code::Unauthenticated => Error::InvalidToken,
        Code::ResourceExhausted => Error::TooManyRequests,
        Code::OutOfRange => Error::RequestTooLarge,
        Code::Unavailable => Error::NoLeader,
        code => Error::other(code, status.message()),
    }
}

fn chunks_of(body: Body) -> Chunks {
    let translate = |error: axum::Error| match Status::try_from_error(error.into_inner()) {
        Ok(status) if status.code() != Code::Unknown => to_error(&status),
        _ => Error::other(Code::Cancelled, "the request was not received completely"),
    };
    body.into_data_stream().map_err(translate).boxed()
}
