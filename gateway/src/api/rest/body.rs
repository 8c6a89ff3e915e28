//! Receives the bodies of requests.
//!
//! Invariants: a body whose announced length is too large is refused before any of it is read, and any other with the
//! first byte above the limit; memory for the body, and for what is decoded from it, is reserved before.

use super::call::Call;
use super::problem::Problem;
use crate::api::transaction_buffers::off_thread_unless;
use axum::Error;
use axum::body::{Body, HttpBody as _};
use axum::http::{StatusCode, header};
use bytes::Bytes;
use futures::StreamExt as _;
use rangedb_gateway_core::errors::Failure;
use rangedb_service::calls::{CALL_BYTES, CallMemory, RESERVATION_TIMEOUT};
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tonic::Status;

/// Larger documents are decoded on a blocking thread.
const DECODE_INLINE_BYTES_MAX: usize = 64 << 10;

/// Maximum length of a short document.
const SHORT_BYTES_MAX: usize = 16 << 10;

/// Receives a body of at most `bytes_max`.
/// Fails with 413 above the maximum, and with 503 if there is no memory or the client stops sending.
pub async fn receive(body: Body, bytes_max: usize) -> Result<Bytes, Problem> {
    let length = length_of(&body, bytes_max)?;
    let mut parts = body.into_data_stream();
    let mut received = Vec::new();
    while let Some(part) = parts.next().await {
        let part = part.map_err(|error| broken_off(&error))?;
        if received.len() + part.len() > bytes_max {
            return Err(too_large(&format!("more than {bytes_max}"), bytes_max));
        }
        if received.is_empty() {
            // With a length, the first part arrives only after the memory for all of them was reserved.
            received.reserve_exact(length.unwrap_or_default());
        }
        received.extend_from_slice(&part);
    }
    received.shrink_to_fit();
    Ok(received.into())
}

/// True if the request has no content. Its head does not tell: an empty last chunk or frame may follow.
pub async fn is_empty(body: Body) -> Result<bool, Problem> {
    match receive(body, 0).await {
        Err(problem) if problem.status() == StatusCode::PAYLOAD_TOO_LARGE => Ok(false),
        received => received.map(|_| true),
    }
}

/// The length that the head announces.
fn length_of(body: &Body, bytes_max: usize) -> Result<Option<usize>, Problem> {
    let Some(length) = body.size_hint().exact() else { return Ok(None) };
    let accepted = usize::try_from(length).ok().filter(|length| *length <= bytes_max);
    accepted.map(Some).ok_or_else(|| too_large(&length.to_string(), bytes_max))
}

fn too_large(length: &str, bytes_max: usize) -> Problem {
    let message = format!("the body has {length} bytes; at most {bytes_max} are accepted here");
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message)
}

/// The layer that reserves memory reports its refusals as the error of the body.
fn broken_off(error: &Error) -> Problem {
    let first: Option<&(dyn std::error::Error + 'static)> = Some(error);
    let mut causes = std::iter::successors(first, |cause| (**cause).source());
    match causes.find_map(|cause| cause.downcast_ref::<Status>()) {
        Some(status) => status.clone().into(),
        None => Failure::invalid("body", format!("the body broke off: {error}")).into(),
    }
}

/// Receives a JSON document. No body means an empty object.
pub async fn receive_json<T: DeserializeOwned + Send + 'static>(
    call: &Call,
    body: Body,
    memory: &CallMemory,
) -> Result<T, Problem> {
    receive_json_within(call, body, MESSAGE_BYTES_MAX, memory).await
}

/// Like [`receive_json`], for documents that are always short. Callers without an identity may send some of them.
pub async fn receive_short_json<T: DeserializeOwned>(
    call: &Call,
    body: Body,
    memory: &CallMemory,
) -> Result<T, Problem> {
    Ok(decode(&receive_text(call, body, SHORT_BYTES_MAX, memory).await?)?)
}

/// Like [`receive_json`], for a document of at most `bytes_max`.
pub async fn receive_json_within<T: DeserializeOwned + Send + 'static>(
    call: &Call,
    body: Body,
    bytes_max: usize,
    memory: &CallMemory,
) -> Result<T, Problem> {
    let text = receive_text(call, body, bytes_max, memory).await?;
    Ok(off_thread_unless(text.len() <= DECODE_INLINE_BYTES_MAX, move || decode(&text)).await?)
}

async fn receive_text(
    call: &Call,
    body: Body,
    bytes_max: usize,
    memory: &CallMemory,
) -> Result<Bytes, Problem> {
    let announced = length_of(&body, bytes_max)?.unwrap_or_default();
    if announced > 0 {
        check_json(call)?;
        // Calls that held memory for the text while they wait for that of its copies would block each other.
        reserve_copies(call, announced, 0, memory).await?;
    }
    let text = receive(body, bytes_max).await?;
    if text.is_empty() {
        return Ok(Bytes::from_static(b"{}"));
    }
    if announced == 0 {
        check_json(call)?;
        reserve_copies(call, text.len(), text.len(), memory).await?;
    }
    Ok(text)
}

/// Reserves memory for a text, of which `held` is reserved already, and for its decoded keys and values.
async fn reserve_copies(
    call: &Call,
    length: usize,
    held: usize,
    memory: &CallMemory,
) -> Result<(), Failure> {
    if length as u64 > CALL_BYTES {
        let deadline = Instant::now() + RESERVATION_TIMEOUT;
        call.hold(memory.wait_for(2 * length as u64, held as u64, deadline).await?);
    }
    Ok(())
}

pub fn decode<T: DeserializeOwned>(text: &[u8]) -> Result<T, Failure> {
    rangedb_json::from_slice(text).map_err(|error| Failure::invalid("body", error.to_string()))
}

/// A page of another site can send other types without the browser's asking first.
fn check_json(call: &Call) -> Result<(), Problem> {
    let content = call.header(header::CONTENT_TYPE, "Content-Type")?.unwrap_or_default();
    let kind = content.split(';').next().unwrap_or_default().trim();
    if !kind.eq_ignore_ascii_case("application/json") {
        let message = "send the body as JSON, with the header Content-Type: application/json";
        let status = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        return Err(Problem::new(status, "unsupported_media_type", message));
    }
    check_encoding(call)
}

/// Refuses compressed bodies, which would be stored or decoded as they are.
pub fn check_encoding(call: &Call) -> Result<(), Problem> {
    let encoding = call.header(header::CONTENT_ENCODING, "Content-Encoding")?;
    // The HTTP server removes only the chunks.
    let transfer = || call.header(header::TRANSFER_ENCODING, "Transfer-Encoding");
    let message = if encoding.is_some_and(|encoding| !encoding.eq_ignore_ascii_case("identity")) {
        "send the body without Content-Encoding: this server does not decompress it"
    } else if transfer()?.is_some_and(|coding| !coding.eq_ignore_ascii_case("chunked")) {
        "the only Transfer-Encoding is `chunked`: this server does not decompress"
    } else {
        return Ok(());
    };
    Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_content_encoding", message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;

    fn status(problem: Problem) -> u16 {
        problem.status().as_u16()
    }

    #[tokio::test]
    async fn a_body_is_limited_by_its_length() {
        assert_eq!(receive(Body::from("12345"), 5).await.unwrap(), "12345");
        assert_eq!(receive(Body::empty(), 0).await.unwrap(), "");
        assert_eq!(status(receive(Body::from("123456"), 5).await.unwrap_err()), 413);
        let chunks = |parts: &[&'static str]| {
            let parts: Vec<_> = parts.iter().map(|part| Ok::<_, Error>(*part)).collect();
            Body::from_stream(stream::iter(parts))
        };
        assert_eq!(receive(chunks(&["12", "", "345"]), 5).await.unwrap(), "12345");
        assert!(is_empty(chunks(&[""])).await.unwrap() && !is_empty(chunks(&["1"])).await.unwrap());
        let endless = Body::from_stream(stream::repeat("12").map(Ok::<_, Error>));
        assert_eq!(status(receive(endless, 5).await.unwrap_err()), 413);
    }

    #[test]
    fn a_refusal_of_the_memory_limit_is_found_in_the_error() {
        let refusal = Error::new(Error::new(Status::from(Failure::Overloaded)));
        assert_eq!(status(broken_off(&refusal)), 503);
        assert_eq!(status(broken_off(&Error::new("reset"))), 400);
    }
}
