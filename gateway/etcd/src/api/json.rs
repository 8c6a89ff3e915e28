//! etcd's routes over HTTP: `POST /v3/…` with JSON, the version, health and metrics.
//!
//! The whole body is received before a call begins, so the requests of a stream are those in its body.

use super::calls::{Answer, Exchange, REQUEST_STEP_BYTES};
use super::{Port, chunks_of};
use crate::encoding::{Chunks, Method, PREFIX_BYTES, read_body, refusal, tree_bytes};
use crate::{Call, Error};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method as HttpMethod, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use rangedb_service::calls::{CallReservation, Protocol, ResponseReservation};
use rangedb_types::invariant;
use serde_json::json;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::Code;

/// Writing the JSON of so many bytes of a response counts as one step of a computation.
const TEXT_STEP_BYTES: usize = 8;

/// Calls that need no identity.
static OPEN_PATHS: [&str; 4] = [
    "/v3/auth/authenticate",
    "/v3/cluster/member/list",
    "/v3beta/auth/authenticate",
    "/v3beta/cluster/member/list",
];

pub async fn serve(port: Arc<Port>, request: Request) -> Response {
    let path = request.uri().path();
    let Some(method) = Method::of_json_path(path) else {
        let path = path.to_owned();
        return serve_other(&port, &path).await;
    };
    if request.method() != HttpMethod::POST {
        let error = Error::other(Code::Unimplemented, "send POST with the request in JSON");
        let allow = [(header::ALLOW, "POST")];
        return (StatusCode::METHOD_NOT_ALLOWED, allow, fail(&error)).into_response();
    }
    let or_failure = move |answer: Result<Response, Error>| {
        answer.unwrap_or_else(|error| fail_call(method, &error))
    };
    let handler = Box::new(|request| call(&port, method, request).map(or_failure).boxed());
    or_failure(port.admit(Protocol::Http, &OPEN_PATHS, Some(method), request, handler).await)
}

/// Like the health checks of the gateway, these need no identity and no memory.
async fn serve_other(port: &Port, path: &str) -> Response {
    match path {
        "/version" => {
            let (release, _) = port.settings.version.rsplit_once('.').unwrap_or_default();
            let versions =
                json!({"etcdserver": port.settings.version, "etcdcluster": format!("{release}.0")});
            respond(StatusCode::OK, versions.to_string())
        }
        "/health" | "/readyz" => {
            let (status, is_healthy, reason) = match check_health(port).await {
                Ok(()) => (StatusCode::OK, "true", String::new()),
                Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, "false", reason),
            };
            respond(status, json!({"health": is_healthy, "reason": reason}).to_string())
        }
        "/metrics" => match port.metrics() {
            Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
            Err(error) => fail(&Error::other(Code::Internal, error)),
        },
        "/livez" => "ok\n".into_response(),
        _ => {
            let advice =
                "this port serves etcd's v3 API at /v3/; REST is on the HTTP port of the gateway";
            fail(&refusal(path).unwrap_or_else(|| Error::other(Code::NotFound, advice)))
        }
    }
}

async fn check_health(port: &Port) -> Result<(), String> {
    if let Some(reason) = port.parts.health.reason() {
        return Err(reason);
    }
    let call = Call::new(None, Instant::now() + port.settings.request_timeout);
    port.store.revisions(&call).await.map(drop).map_err(|error| error.to_string())
}

async fn call(port: &Arc<Port>, method: Method, request: Request) -> Result<Response, Error> {
    let (head, body) = request.into_parts();
    // base64 takes a third more.
    let body = read_body(chunks_of(body), port.message_bytes_max / 3 * 4).await?;
    let (shape, steps) = (port.schema.request(method), body.len() / REQUEST_STEP_BYTES);
    let computations = &port.store.computations;
    let tree = computations.run(steps, || tree_bytes(&body)).await;
    let tree = port.reserve_copy(false, tree, 0).await?;
    let mut requests = computations.run(steps, move || shape.read_json(&body)).await?;
    drop(tree);
    if requests.is_empty() && method != Method::LeaseKeepAlive {
        requests.push(Bytes::new());
    }
    let requests = stream::iter(requests).map(Ok).boxed();
    let (mut response, memory) = match port.call(Exchange::new(method, head), requests).await? {
        Answer::One { frame, mut memory, writes } => {
            let text = to_text(port, (method, writes), &frame, &mut memory).await?;
            (respond(StatusCode::OK, text), ResponseReservation::new(memory))
        }
        Answer::Many(frames, memory) => {
            let mut lines = to_lines(Arc::clone(port), method, frames, memory.clone());
            // An error before the first response decides the status.
            let first = lines.try_next().await?;
            let rest = lines.map(|line| line.unwrap_or_else(|error| error_line(&error).into()));
            let body = stream::iter(first).chain(rest).map(Ok::<_, Infallible>);
            (respond(StatusCode::OK, Body::from_stream(body)), memory)
        }
    };
    response.extensions_mut().insert(memory);
    Ok(response)
}

/// Ends after an error.
fn to_lines(
    port: Arc<Port>,
    method: Method,
    frames: Chunks,
    memory: ResponseReservation,
) -> Chunks {
    let next = move |(mut frames, port, memory): (Chunks, Arc<Port>, ResponseReservation)| async move {
        let Some(frame) = frames.try_next().await? else { return Ok(None) };
        let mut held = memory.take();
        let line = to_text(&port, (method, false), &frame, &mut held).await?;
        memory.add(held);
        Ok::<_, Error>(Some((Bytes::from(line), (frames, port, memory))))
    };
    stream::try_unfold((frames, port, memory), next).boxed()
}

/// `memory` is that of the frame before, and that of the text afterwards.
async fn to_text(
    port: &Port,
    (method, writes): (Method, bool),
    frame: &Bytes,
    memory: &mut CallReservation,
) -> Result<Vec<u8>, Error> {
    let (shape, encoded) = (port.schema.response(method), &frame.slice(PREFIX_BYTES..));
    let (before, after) =
        if method.streams_responses() { ("{\"result\":", "}\n") } else { ("", "") };
    let (computations, steps) = (&port.store.computations, frame.len() / TEXT_STEP_BYTES);
    let length =
        before.len() + computations.run(steps, || shape.json_bytes(encoded)).await + after.len();
    let reserved = port.reserve_copy(writes, length, memory.bytes()).await?;
    let mut text = Vec::with_capacity(length);
    text.extend_from_slice(before.as_bytes());
    computations.run(steps, || shape.write_json(encoded, &mut text)).await;
    text.extend_from_slice(after.as_bytes());
    invariant!(text.len() <= length, "a text fits into the memory that was reserved for it");
    if let Some(reserved) = reserved {
        *memory = reserved;
    }
    Ok(text)
}

fn fail_call(method: Method, error: &Error) -> Response {
    match (method, error) {
        // etcd renews leases without a token, so Patroni 3.0 does not log in again after this status, and gives up its
        // leadership. After an error within the stream it logs in and takes a new lease.
        (Method::LeaseKeepAlive, Error::InvalidToken) => respond(StatusCode::OK, error_line(error)),
        _ if method.streams_responses() => respond(status_of(error.code()), error_line(error)),
        _ => fail(error),
    }
}

fn fail(error: &Error) -> Response {
    let (code, message) = (error.code(), error.to_string());
    let body = json!({"error": message, "code": i32::from(code), "message": message});
    respond(status_of(code), body.to_string())
}

/// The error of a stream.
fn error_line(error: &Error) -> String {
    let status = status_of(error.code());
    let error = json!({
        "grpc_code": i32::from(error.code()),
        "http_code": status.as_u16(),
        "message": error.to_string(),
        "http_status": status.canonical_reason(),
    });
    format!("{{\"error\":{error}}}\n")
}

fn respond(status: StatusCode, body: impl Into<Body>) -> Response {
    let body: Body = body.into();
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// As etcd maps them.
const fn status_of(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}
