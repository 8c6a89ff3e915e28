//! The port with etcd's v3 API. `listener` opens and starts it, `grpc` and `json` are its transports, and `calls`
//! passes the requests of both to the store.

mod access;
mod calls;
mod forwarded;
mod grpc;
mod json;
mod listener;
mod login;
mod members;
mod metrics;
mod start;
mod users;

pub use access::{AccessControl, Client, Handler};
pub use forwarded::ForwardedPort;
pub use grpc::STREAMS;
pub use listener::{EtcdListener, PortSettings};

use crate::encoding::{Chunks, Method, ROUTES, Schema};
use crate::{Error, Store};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Version, header};
use axum::response::Response;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use members::Members;
use rangedb_gateway_core::dispatch::Dispatcher;
use rangedb_gateway_core::forwarding::Forwarder;
use rangedb_gateway_core::metrics::CallSeries;
use rangedb_gateway_core::watch::Hub;
use rangedb_host::Tasks;
use rangedb_proto::error::retry_advice;
use rangedb_proto::v1::RetryAdvice;
use rangedb_service::Health;
use rangedb_service::calls::Protocol;
use rangedb_service::grpc::PortService;
use start::Startup;
use std::sync::Arc;
use tonic::codegen::Service as _;
use tonic::service::Routes;
use tonic::{Code, Status};

/// As in etcd, a message may be this much longer than a request that writes.
const MESSAGE_EXTRA_BYTES: usize = 512 << 10;

/// What the port uses of its gateway.
pub struct EtcdParts {
    pub access: Box<dyn AccessControl>,
    pub dispatcher: Arc<Dispatcher>,
    pub forwarder: Arc<Forwarder>,
    pub watches: Arc<Hub>,
    /// The advertised address of the gateway, which is its name as a member.
    pub address: String,
    /// The port counts as one of these. Their cancellation ends streams, and calls that wait for a lock.
    pub calls: Tasks,
    pub health: Health,
    /// The service of gRPC's health checks.
    pub grpc_health: Routes,
}

/// Both transports of the port.
struct EtcdPort {
    port: Arc<Port>,
    json: Router,
}

/// What the calls of both transports share.
struct Port {
    parts: EtcdParts,
    settings: PortSettings,
    store: Arc<Store>,
    members: Members,
    startup: Startup,
    schema: Schema,
    /// In the order of `ROUTES`.
    series: Vec<CallSeries>,
    message_bytes_max: usize,
}

impl EtcdPort {
    fn new(
        parts: EtcdParts,
        settings: PortSettings,
        store: Arc<Store>,
        members: Members,
        is_loopback: bool,
    ) -> Self {
        let port = Arc::new(Port {
            startup: Startup::follow(&parts),
            schema: Schema::default(),
            series: ROUTES.iter().map(|route| CallSeries::of(route.label)).collect(),
            message_bytes_max: settings.limits.request_bytes_max + MESSAGE_EXTRA_BYTES,
            parts,
            settings,
            store,
            members,
        });
        // A router with a state of its own would be compiled again.
        let served = Arc::clone(&port);
        let serve = move |request: Request| json::serve(Arc::clone(&served), request);
        let json = Router::new().fallback(serve).with_state(());
        Self { json: port.parts.access.protect(json, is_loopback), port }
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

    fn calls_max(&self) -> usize {
        self.port.parts.dispatcher.memory.calls_max()
    }
}

impl Port {
    /// Passes a request through the gateway's admission, with credentials and refusals in etcd's form. Streams and logins
    /// first wait for a gateway that is starting. `method` is `None` for a path that is no call of etcd.
    async fn admit<'a>(
        &'a self,
        protocol: Protocol,
        open_paths: &'static [&'static str],
        method: Option<Method>,
        mut request: Request,
        handler: Handler<'a>,
    ) -> Result<Response, Error> {
        let is_stream = method.is_some_and(Method::streams_requests);
        if is_stream || method == Some(Method::Authenticate) {
            self.startup.wait(is_stream).await;
        }
        self.members.set_ids(&self.store);
        let has_token = write_as_bearer(request.headers_mut());
        let served = self.parts.access.admit(protocol, open_paths, method, request, handler).await;
        served.map_err(|status| {
            let refusal = match status.code() {
                // Clients log in after this error.
                Code::Unauthenticated if !has_token => Error::UserEmpty,
                // Such calls wait in no queue, so the message names a capacity that a pause may not free.
                Code::ResourceExhausted if method.is_some_and(stays_open) => {
                    Error::other(status.code(), status.message())
                }
                _ => to_error(&status),
            };
            let Some(method) = method else { return refusal };
            let refusal = self.as_temporary(method, refusal);
            self.series[method as usize].count(refusal.code());
            refusal
        })
    }

    /// The form of a refusal that will pass, in which etcd's client tries the call again and keeps its watches. For a
    /// login that is only UNAVAILABLE with a text that the client does not know.
    fn as_temporary(&self, method: Method, refusal: Error) -> Error {
        let is_starting = refusal == Error::NoLeader && !self.store.has_lost_placement();
        let unavailable = |why: &str| Error::other(Code::Unavailable, why);
        match method {
            Method::Authenticate if is_starting => {
                unavailable("the server is not ready for logins")
            }
            Method::Authenticate if refusal == Error::TooManyRequests => {
                unavailable("too many logins at the same time; try again")
            }
            _ if is_starting && method.streams_requests() => Error::Timeout,
            _ => refusal,
        }
    }
}

fn stays_open(method: Method) -> bool {
    method.streams_responses() || matches!(method, Method::Lock | Method::Campaign)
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

/// Translates a refusal of the admission, of the limits of a transfer, or of a login.
fn to_error(status: &Status) -> Error {
    match status.code() {
        Code::Unauthenticated => Error::InvalidToken,
        Code::ResourceExhausted if retry_advice(status) == RetryAdvice::Never => {
            Error::OversizedMessage { message: status.message().to_owned() }
        }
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
