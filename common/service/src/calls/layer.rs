//! The tower layer that applies [`CallMemory`] to the services of a server.

use super::memory::{CallMemory, CallMemoryExhausted, CallReservation};
use super::metrics;
use super::request_body::{MessageRules, RequestBody, RequestReservation};
use super::response_body::{ResponseBody, ResponseReservation};
use crate::grpc::MESSAGE_BYTES_MAX;
use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use tonic::Status;
use tonic::service::Routes;

/// Health checks are answered even if no memory is left for calls: the server is still healthy.
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";

/// Calls of administrators have a part of the memory for themselves.
const ADMINISTRATION: &str = "/rangedb.v1.Admin/";

/// A login needs no identity, so these calls must not reserve much memory.
const ACCOUNTS: &str = "/rangedb.v1.Auth/";
const ACCOUNT_MESSAGE_BYTES_MAX: usize = 256 << 10;

/// The length of an error message before it is percent-encoded, which may triple it.
const ERROR_BYTES_MAX: usize = 768;

/// The limits that a server sets for its calls.
#[derive(Clone, Debug)]
pub struct CallLimits {
    /// The value of the metrics' `server` label.
    pub server: &'static str,
    pub memory: CallMemory,
    /// Paths of streaming calls. Their clients may be idle without limit before the first message and between messages.
    pub streams: &'static [&'static str],
    /// Builds the status of a call that was refused because memory is exhausted.
    pub refusal: fn(&CallMemoryExhausted) -> Status,
}

/// Applies the limits to all services.
#[must_use]
pub fn limit(services: Routes, limits: CallLimits) -> Routes {
    limit_messages(services, limits, MESSAGE_BYTES_MAX)
}

/// Like [`limit`], for services whose messages have a maximum length of their own.
#[must_use]
pub fn limit_messages(services: Routes, limits: CallLimits, message_bytes_max: usize) -> Routes {
    let state = (limits, message_bytes_max);
    services.into_axum_router().layer(from_fn_with_state(state, serve)).into()
}

async fn serve(
    State((limits, message_bytes_max)): State<(CallLimits, usize)>,
    request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    let reservation = match limits.memory.start_call(path.starts_with(ADMINISTRATION)) {
        Ok(reservation) => reservation,
        Err(_) if path == HEALTH_CHECK => CallReservation::default(),
        Err(exhausted) => {
            metrics::REFUSED.with_label_values(&[limits.server]).inc();
            return (limits.refusal)(&exhausted).into_http::<Body>();
        }
    };
    let reservation = RequestReservation::new(reservation);
    let memory = limits.memory.clone();
    let (mut parts, body) = request.into_parts();
    parts.extensions.insert(reservation.clone());
    let is_stream = limits.streams.contains(&parts.uri.path());
    let message_bytes_max = if parts.uri.path().starts_with(ACCOUNTS) {
        ACCOUNT_MESSAGE_BYTES_MAX
    } else {
        message_bytes_max
    };
    let expected = MessageRules { is_stream, message_bytes_max };
    let body = Body::new(RequestBody::new(body, reservation.clone(), limits, expected));
    let response = next.run(Request::from_parts(parts, body)).await;
    if !is_stream {
        // The request has been processed, so its memory is free.
        drop(reservation.take());
    }
    let (mut parts, body) = response.into_parts();
    if body.is_end_stream() {
        shorten_error(&mut parts.headers);
        return Response::from_parts(parts, body);
    }
    let next = parts.extensions.remove::<ResponseReservation>();
    Response::from_parts(parts, Body::new(ResponseBody::new(body, next, memory, reservation)))
}

/// Shortens a message that quotes a long input. A caller cannot read headers above its limit, and reports another error.
fn shorten_error(headers: &mut axum::http::HeaderMap) {
    if headers.get(Status::GRPC_MESSAGE).is_some_and(|it| it.len() > 3 * ERROR_BYTES_MAX)
        && let Some(status) = Status::from_header_map(headers)
    {
        let message = rangedb_types::text::shortened(status.message(), ERROR_BYTES_MAX);
        // Every text has a percent-encoded form.
        let _valid = Status::new(status.code(), message).add_header(headers);
    }
}
