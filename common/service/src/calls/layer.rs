//! Applies [`CallMemory`] to a call, over gRPC and HTTP alike: before its service gets the request, and after it has
//! responded.

use super::account::CallAccount;
use super::memory::{CallMemory, CallMemoryExhausted, CallReservation};
use super::request_body::{RequestBody, RequestReservation};
use super::response_body::{ResponseBody, ResponseReservation};
use super::{gzip, metrics};
use crate::grpc::MESSAGE_BYTES_MAX;
use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::http::header::CONTENT_LENGTH;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use tonic::Status;
use tonic::service::Routes;

/// Health checks are answered even if no memory is left for calls: the server is still healthy.
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";

/// Calls of administrators have a part of the memory for themselves.
pub const ADMINISTRATION: &str = "/rangedb.v1.Admin/";

/// The header that names the compression of a request's messages.
const ENCODING: &str = "grpc-encoding";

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
    /// Builds the status of a call whose message is too long, from its text.
    pub oversized: fn(String) -> Status,
}

/// How the body of a request is divided into messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The limit applies before and after decompression.
    Grpc { message_bytes_max: usize },
    /// The body is one message. Its reader limits the length.
    Http,
}

/// A call whose service has the request.
#[derive(Debug)]
pub struct LimitedCall {
    reservation: RequestReservation,
    memory: CallMemory,
    is_stream: bool,
    is_http: bool,
}

impl CallLimits {
    /// Reserves the memory with which a call starts. The request's body then reserves what its messages need, and
    /// decompresses them.
    pub fn begin(&self, request: &mut Request, protocol: Protocol) -> Result<LimitedCall, Status> {
        let path = request.uri().path();
        let reservation = match self.memory.start_call(path.starts_with(ADMINISTRATION)) {
            Ok(reservation) => reservation,
            Err(_) if path == HEALTH_CHECK => CallReservation::default(),
            Err(exhausted) => return Err(self.refuse(&exhausted)),
        };
        let reservation = RequestReservation::new(reservation);
        let (is_http, is_stream) = (protocol == Protocol::Http, self.streams.contains(&path));
        let limited = |body, may_pause| {
            Body::new(RequestBody::new(
                body,
                reservation.clone(),
                self.clone(),
                protocol,
                may_pause,
            ))
        };
        let mut body = limited(std::mem::take(request.body_mut()), is_stream && !is_http);
        if !is_http && request.headers().get(ENCODING).is_some_and(|it| it == "gzip") {
            request.headers_mut().remove(ENCODING);
            // Only the inner body sees whether the client sends, so the outer one accepts pauses.
            body = limited(gzip::decompressed(body, reservation.clone()), true);
        }
        *request.body_mut() = body;
        request.extensions_mut().insert(reservation.clone());
        Ok(LimitedCall { reservation, memory: self.memory.clone(), is_stream, is_http })
    }

    /// Counts a call as refused, and returns its status.
    pub(super) fn refuse(&self, exhausted: &CallMemoryExhausted) -> Status {
        metrics::REFUSED.with_label_values(&[self.server]).inc();
        (self.refusal)(exhausted)
    }
}

impl LimitedCall {
    /// Keeps the memory of the response, and `held`, until the response is sent or dropped.
    pub fn finish(self, response: &mut Response, held: impl Send + Unpin + 'static) {
        if !self.is_stream {
            // The request has been processed, so its memory is free.
            drop(self.reservation.take());
        }
        if response.body().is_end_stream() {
            return shorten_error(response.headers_mut());
        }
        let body = std::mem::take(response.body_mut());
        if let Some(length) = body.size_hint().exact().filter(|_| self.is_http) {
            response.headers_mut().entry(CONTENT_LENGTH).or_insert(length.into());
        }
        let next = response.extensions_mut().remove::<ResponseReservation>();
        let body = ResponseBody::new(body, next, self.memory, (self.reservation, held));
        *response.body_mut() = Body::new(body);
    }
}

/// Applies the limits to all services.
pub fn limit(services: Routes, limits: CallLimits) -> Routes {
    services.into_axum_router().layer(from_fn_with_state(limits, serve)).into()
}

async fn serve(State(limits): State<CallLimits>, mut request: Request, next: Next) -> Response {
    match limits.begin(&mut request, Protocol::Grpc { message_bytes_max: MESSAGE_BYTES_MAX }) {
        Ok(call) => {
            let mut response = CallAccount::default().scope(next.run(request)).await;
            call.finish(&mut response, ());
            response
        }
        Err(refusal) => refusal.into_http(),
    }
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
