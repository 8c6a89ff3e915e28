//! Receives what a refused request still sends.
//!
//! A response that is sent before the body has arrived resets the stream (HTTP/2) or ends the connection (HTTP/1.1), and
//! many clients then report only that, not the error. So a short rest is received before the response, and a long one
//! after it: here for HTTP/2, and by the server while it closes the connection for HTTP/1.1.
//!
//! The amount that is received and discarded is limited.

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, Version, header};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use rangedb_host::{Tasks, boxed};
use rangedb_service::http::{LINGER_PAUSE_MAX, LINGER_TIMEOUT};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::time::timeout;

/// A response does not wait for a longer rest.
const SHORT_BYTES_MAX: u64 = 256 << 10;

/// A body that keeps its unread part, and fails if it is truncated.
struct ReturnedBody {
    version: Version,
    body: Option<Body>,
    rest: Arc<Mutex<Option<Body>>>,
}

impl HttpBody for ReturnedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Some(body) = self.body.as_mut() else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        // hyper takes a reset with NO_ERROR for the end, so a PUT could store the first part of its value.
        if frame.is_none() && self.version == Version::HTTP_2 && !self.is_end_stream() {
            return Poll::Ready(Some(Err(axum::Error::new("the request was reset"))));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(HttpBody::size_hint).unwrap_or_default()
    }
}

impl Drop for ReturnedBody {
    fn drop(&mut self) {
        *self.rest.lock() = self.body.take().filter(|body| !body.is_end_stream());
    }
}

/// Passes a request on, and receives the rest of its body.
pub async fn receive_rest(State(tasks): State<Tasks>, request: Request, next: Next) -> Response {
    let (version, expects) = (request.version(), request.headers().contains_key(header::EXPECT));
    let rest = Arc::new(Mutex::new(None));
    let request = request
        .map(|body| Body::new(ReturnedBody { version, body: Some(body), rest: Arc::clone(&rest) }));
    let mut response = next.run(request).await;
    let Some(mut body) = rest.lock().take() else { return response };
    // With `Expect: 100-continue`, reading would ask the client for a body that it need not send.
    let may_wait = !expects
        && body.size_hint().lower() <= SHORT_BYTES_MAX
        && response.status() != StatusCode::PAYLOAD_TOO_LARGE;
    if may_wait && timeout(LINGER_PAUSE_MAX, discard(&mut body, SHORT_BYTES_MAX)).await == Ok(true)
    {
        return response;
    }
    if version < Version::HTTP_2 {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        return response;
    }
    // There is at most one such task for each stream of a connection.
    let stop = tasks.cancel;
    tasks.tracker.spawn(boxed(async move {
        stop.run_until_cancelled(timeout(LINGER_TIMEOUT, discard(&mut body, u64::MAX))).await;
    }));
    response
}

/// Receives about `bytes_max` at most, and stops if the client pauses. True if the body has ended.
async fn discard(body: &mut Body, bytes_max: u64) -> bool {
    let mut received = 0;
    while received <= bytes_max {
        let next = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx));
        match timeout(LINGER_PAUSE_MAX, next).await {
            Ok(Some(Ok(frame))) => received += frame.data_ref().map_or(0, Bytes::len) as u64,
            Ok(None) => return true,
            Ok(Some(Err(_))) | Err(_) => break,
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Router;
    use axum::middleware::from_fn_with_state;
    use axum::routing::put;
    use futures::{StreamExt as _, stream};
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tonic::codegen::Service as _;

    #[tokio::test]
    async fn the_rest_of_a_refused_body_is_received() {
        let refuse = put(|| async { StatusCode::FORBIDDEN });
        let mut router = Router::new()
            .route("/", refuse)
            .layer(from_fn_with_state(Tasks::default(), receive_rest));
        for (parts, part_bytes, received) in [(10, 4, 10), (1000, 64 << 10, 5)] {
            let sent = Arc::new(AtomicUsize::new(0));
            let counter = Arc::clone(&sent);
            let parts = stream::iter(0..parts).map(move |_| {
                counter.fetch_add(1, Ordering::SeqCst);
                Ok::<_, Infallible>(Bytes::from(vec![7; part_bytes]))
            });
            let request = Request::put("/").body(Body::from_stream(parts)).unwrap();
            let response = router.call(request).await.unwrap();
            assert_eq!(response.status(), StatusCode::FORBIDDEN);
            assert_eq!(sent.load(Ordering::SeqCst), received);
        }
    }

    #[tokio::test]
    async fn a_body_of_http_2_needs_its_end() {
        // Like a body that was reset, or the chunks of HTTP/1.1, a stream never reports its end.
        let unended = || Body::from_stream(stream::iter([Ok::<_, Infallible>("part")]));
        for (version, body, is_whole) in [
            (Version::HTTP_2, unended(), false),
            (Version::HTTP_2, Body::from("whole"), true),
            (Version::HTTP_11, unended(), true),
        ] {
            let body = Body::new(ReturnedBody { version, body: Some(body), rest: Arc::default() });
            assert_eq!(axum::body::to_bytes(body, 100).await.is_ok(), is_whole);
        }
    }
}
