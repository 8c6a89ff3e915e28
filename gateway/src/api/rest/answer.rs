//! Answers as JSON text.
//!
//! Invariant: memory is reserved before a text is made.

use super::problem::Problem;
use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse as _, Response};
use futures::{Stream, StreamExt as _};
use rangedb_gateway_core::errors::Failure;
use rangedb_service::calls::{
    CALL_BYTES, CallMemory, CallReservation, RESERVATION_TIMEOUT, ResponseReservation,
};
use serde::Serialize;
use std::convert::Infallible;
use tokio::time::Instant;

const SHORT_CAPACITY_BYTES: usize = 128;

/// Responds with a document whose text has at most `bytes_max`.
pub async fn document<T: Serialize + Sync>(
    value: &T,
    bytes_max: usize,
    memory: &CallMemory,
) -> Result<Response, Problem> {
    let reservation = reserve(memory, bytes_max).await?;
    let mut response = json_response(value, bytes_max);
    response.extensions_mut().insert(ResponseReservation::new(reservation));
    Ok(response)
}

/// Responds with a document that needs no reservation. `axum::Json` would compile a second writer for its types.
pub fn short(value: &impl Serialize) -> Response {
    json_response(value, SHORT_CAPACITY_BYTES)
}

fn json_response(value: &impl Serialize, capacity_bytes: usize) -> Response {
    let mut text = Vec::with_capacity(capacity_bytes);
    write(&mut text, value);
    ([(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], text).into_response()
}

/// Reserves memory for a text. A short one is covered by the memory that every call has.
/// Fails with 503 if the memory is not free in time, and with 413 if it never can be.
pub async fn reserve(memory: &CallMemory, bytes: usize) -> Result<CallReservation, Problem> {
    if bytes as u64 <= CALL_BYTES {
        return Ok(CallReservation::default());
    }
    let deadline = Instant::now() + RESERVATION_TIMEOUT;
    Ok(memory.wait_for(bytes as u64, 0, deadline).await.map_err(Failure::from)?)
}

/// Appends the JSON of a value.
pub fn write(text: &mut Vec<u8>, value: &impl Serialize) {
    serde_json::to_writer(text, value).expect("writing strings to memory cannot fail");
}

/// Appends the JSON of a value as a line.
pub fn write_line(text: &mut Vec<u8>, value: &impl Serialize) {
    write(text, value);
    text.push(b'\n');
}

/// Responds with a body in parts, whose memory is added to `sent`.
pub fn stream<T: Into<Bytes> + 'static>(
    content_type: &'static str,
    parts: impl Stream<Item = T> + Send + 'static,
    sent: ResponseReservation,
) -> Response {
    let body = Body::from_stream(parts.map(Ok::<T, Infallible>));
    let mut response = ([(header::CONTENT_TYPE, content_type)], body).into_response();
    response.extensions_mut().insert(sent);
    response
}
