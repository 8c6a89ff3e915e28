//! The public interface over HTTP with JSON, beside health and metrics.
//!
//! Every route makes the public messages of a call and passes them to the same services as gRPC does, so that limits,
//! deadlines, memory, metrics and errors are the same.

mod accept;
mod answer;
mod auth;
mod batch;
mod body;
mod browser;
mod call;
mod console;
mod cors;
mod decode;
mod entries;
mod etag;
mod events;
mod idempotency;
mod increment;
mod json;
mod keys;
mod list;
mod openapi;
mod parameters;
mod parsers;
mod problem;
mod query;
mod share;
mod sql;
mod transactions;
mod unread;
mod watch;

pub use cors::allow_origins;
pub use parsers::parse_rest_input;

use super::grpc::{
    AdminService, AuthService, BackupsService, CLUSTER_ID_METADATA, KeyValueService,
    LEADS_METADATA, ReplicationService, SEEN_VERSION_METADATA,
};
use super::{CallKind, Entrance, Interface};
use crate::api::console::Surveyor;
use axum::Router;
use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, delete, get, post, put};
use call::Call;
use futures::future::BoxFuture;
use problem::Problem;
use rangedb_host::Tasks;
use rangedb_proto::internal::gateway::key_value_server::KeyValue as _;
use rangedb_proto::v1::{BatchGetRequest, RequestContext};
use rangedb_service::calls::{CallMemory, Protocol};
use rangedb_service::http::AllowedHosts;
use rangedb_types::Timestamp;
use std::sync::Arc;
use tonic::Status;

/// What the routes use.
pub struct Rest {
    pub key_value: Arc<KeyValueService>,
    pub auth: Arc<AuthService>,
    pub admin: Arc<AdminService>,
    pub backups: BackupsService,
    pub replication: ReplicationService,
    pub surveyor: Arc<Surveyor>,
    /// The memory of all calls of the server.
    pub memory: CallMemory,
}

impl Rest {
    /// The context of a write. With an `Idempotency-Key`, an earlier attempt is found.
    async fn write_context(&self, call: &Call) -> Result<Option<RequestContext>, Problem> {
        let Some(id) = idempotency::request_id(call)? else { return Ok(None) };
        if let Some(context) = idempotency::exact_context(call, id)? {
            return Ok(Some(context));
        }
        // A read without keys returns only the newest timestamp of the gateway.
        let recent = self.key_value.batch_get(call.request(BatchGetRequest::default())).await?;
        let recent = recent.metadata().get(SEEN_VERSION_METADATA);
        let recent = recent.and_then(|version| version.to_str().ok()?.parse().ok());
        let recent = recent.ok_or_else(|| {
            Status::unavailable(
                "the gateway has no timestamp from placement yet; nothing was written",
            )
        })?;
        Ok(Some(idempotency::context(id, Timestamp(recent))))
    }
}

const HTTP: Interface =
    Interface { protocol: Protocol::Http, open_paths: &["/auth/login", "/openapi.json"] };

/// How the calls over HTTP are admitted and ended.
#[derive(Clone)]
pub struct HttpCalls {
    pub entrance: Entrance,
    pub hosts: AllowedHosts,
    /// The open calls. Shutdown waits until their responses are sent or dropped. Cancelled when the server stops; later
    /// calls are refused.
    pub tasks: Tasks,
}

async fn admit(State(calls): State<Arc<HttpCalls>>, request: Request, next: Next) -> Response {
    let open = calls.tasks.tracker.token();
    if calls.tasks.cancel.is_cancelled() {
        return refuse(Status::unavailable("this server is stopping; use another one"));
    }
    let kind = CallKind::of_rest(request.method(), request.uri().path()).unwrap_or_default();
    calls.entrance.serve(HTTP, kind, request, open, |it| next.run(it)).await.unwrap_or_else(refuse)
}

/// The routes. `is_loopback`: the server listens on loopback only.
pub fn router(rest: Rest, calls: HttpCalls, is_loopback: bool) -> Router {
    let (rest, mut router) = (Arc::new(rest), Router::new());
    let mut all = routes();
    all.append(&mut console::routes());
    // The route of a key does not match an empty one, whose error is more helpful than 404.
    all.push(("/keys/", key_methods()));
    all.push(("/increment/", post(increment::increment)));
    for (path, methods) in all {
        router = router.route(path, methods.with_state(Arc::clone(&rest)));
    }
    let router = router
        .method_not_allowed_fallback(refuse_method)
        .layer(from_fn_with_state(Arc::new(calls.clone()), admit))
        .layer(from_fn(events::keep_reconnecting));
    protect(router, &calls, is_loopback)
}

/// The routes of a process whose gateway has not started yet: every request is refused, and may be repeated.
pub fn starting_routes(settings: &crate::Settings) -> Router {
    let why = "this server is starting, and has not found its cluster yet".to_owned();
    let problem =
        Problem::from(rangedb_gateway_core::errors::Failure::PlacementUnavailable { why });
    let router = Router::new()
        .fallback(problem)
        .layer(from_fn(events::keep_reconnecting))
        .layer(from_fn_with_state(Tasks::default(), unread::receive_rest));
    // The start of the gateway reports invalid origins.
    allow_origins(router, settings.cors_origins().unwrap_or_default())
}

/// Adds what all routes for applications need: pages of other sites are refused, and a refusal reaches its client.
pub fn protect(router: Router, calls: &HttpCalls, is_loopback: bool) -> Router {
    let port = browser::GuardedPort { hosts: calls.hosts.clone(), is_loopback };
    router
        .layer(from_fn_with_state(port, browser::guard))
        .layer(from_fn_with_state(calls.tasks.clone(), unread::receive_rest))
}

/// Paths and their methods.
type RouteTable = Vec<(&'static str, MethodRouter<Arc<Rest>>)>;

/// A handler without its type. axum compiles some 30 functions for each type, so the routes that are rarely called
/// share this one.
#[derive(Clone)]
struct AnyHandler(Arc<dyn Fn(Request, Arc<Rest>) -> Served + Send + Sync>);

type Served = BoxFuture<'static, Response>;

fn erased<T: 'static, H: Handler<T, Arc<Rest>, Future = Served>>(handler: H) -> AnyHandler {
    AnyHandler(Arc::new(move |request: Request, rest: Arc<Rest>| {
        H::call(handler.clone(), request, rest)
    }))
}

impl Handler<(), Arc<Rest>> for AnyHandler {
    type Future = Served;

    fn call(self, request: Request, rest: Arc<Rest>) -> Served {
        (self.0)(request, rest)
    }
}

fn routes() -> RouteTable {
    vec![
        ("/keys", get(list::list).delete(list::delete)),
        ("/keys/{*key}", key_methods()),
        ("/increment/{*key}", post(increment::increment)),
        ("/batch", post(batch::apply)),
        ("/share", post(share::share)),
        ("/query", post(sql::query)),
        ("/transactions", post(transactions::begin)),
        ("/transactions/commit", post(transactions::commit)),
        ("/transactions/rollback", post(erased(transactions::roll_back))),
        ("/watch", get(erased(watch::watch))),
        ("/auth/login", post(erased(auth::log_in))),
        ("/auth/logout", post(erased(auth::log_out))),
        ("/auth/whoami", get(erased(auth::who_am_i))),
        ("/auth/users", get(erased(auth::list_users))),
        ("/auth/users/{name}", put(erased(auth::put_user)).delete(erased(auth::delete_user))),
        ("/auth/roles", get(erased(auth::list_roles))),
        ("/auth/roles/{name}", put(erased(auth::put_role)).delete(erased(auth::delete_role))),
        ("/auth/api-keys", get(erased(auth::list_api_keys)).post(erased(auth::create_api_key))),
        ("/auth/api-keys/{id}", delete(erased(auth::delete_api_key))),
        ("/openapi.json", get(erased(openapi::describe))),
    ]
}

fn key_methods() -> MethodRouter<Arc<Rest>> {
    get(keys::get).put(keys::put).patch(keys::patch).delete(keys::delete)
}

/// The response to a call that was refused before it reached its route.
fn refuse(status: Status) -> Response {
    let metadata = status.metadata().clone().into_headers();
    let mut response = Problem::from(status).into_response();
    for name in [CLUSTER_ID_METADATA, LEADS_METADATA] {
        if let Some(value) = metadata.get(name) {
            response.headers_mut().insert(name, value.clone());
        }
    }
    response
}

async fn refuse_method() -> Problem {
    let message = "this path does not have the method; the header Allow lists those that it has";
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_of_rest_has_a_kind() {
        let document = openapi::document();
        for (path, methods) in document["paths"].as_object().unwrap() {
            for method in methods.as_object().unwrap().keys() {
                let kind = CallKind::of_rest(&method.to_uppercase().parse().unwrap(), path);
                assert!(kind.is_some(), "choose the queue of {method} {path}");
            }
        }
    }

    #[test]
    fn the_description_has_every_route() {
        let document = openapi::document();
        let mut described: Vec<&String> = document["paths"].as_object().unwrap().keys().collect();
        described.sort();
        let mut routes: Vec<_> = routes().iter().map(|(path, _)| path.replace("{*", "{")).collect();
        routes.sort();
        assert_eq!(described, routes.iter().collect::<Vec<_>>());
    }
}
