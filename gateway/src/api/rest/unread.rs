//! Receives what a refused request still sends.
//!
//! A response that is sent before the body has arrived resets the stream (HTTP/2) or ends the connection (HTTP/1.1), and
//! many clients then report only that, not the error. Owns: how much is received for nothing. Must not know: why a request
//! was refused.

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use futures::StreamExt as _;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::timeout;

/// Larger rests are not received.
const REST_BYTES_MAX: u64 = 256 << 10;
const REST_TIMEOUT: Duration = Duration::from_secs(2);

/// A body that leaves what nobody has read.
struct ReturnedBody {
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
        self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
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

/// Passes a request on, and receives the rest of its body before the response is sent.
pub async fn receive_rest(request: Request, next: Next) -> Response {
    let rest = Arc::new(Mutex::new(None));
    let request =
        request.map(|body| Body::new(ReturnedBody { body: Some(body), rest: Arc::clone(&rest) }));
    let response = next.run(request).await;
    let rest = rest.lock().take();
    if let Some(body) = rest.filter(|body: &Body| body.size_hint().lower() <= REST_BYTES_MAX) {
        // The response is sent in any case.
        let _received = timeout(REST_TIMEOUT, discard(body)).await;
    }
    response
}

async fn discard(body: Body) {
    let (mut parts, mut left) = (body.into_data_stream(), REST_BYTES_MAX);
    while let Some(Ok(part)) = parts.next().await {
        left = left.saturating_sub(part.len() as u64);
        if left == 0 {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Router;
    use axum::http::StatusCode;
    use axum::middleware::from_fn;
    use axum::routing::put;
    use futures::stream;
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tonic::codegen::Service as _;

    #[tokio::test]
    async fn the_rest_of_a_refused_body_is_received() {
        let refuse = put(|| async { StatusCode::FORBIDDEN });
        let mut router = Router::new().route("/", refuse).layer(from_fn(receive_rest));
        for (parts, part_bytes, received) in [(10, 4, 10), (1000, 64 << 10, 4)] {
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
}
