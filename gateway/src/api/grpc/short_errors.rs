//! Errors that fit through a proxy, for the callers that ask for them.

use axum::BoxError;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::{Request, Response};
use http_body::{Frame, SizeHint};
use rangedb_proto::error::{SHORT_ERRORS_METADATA, shorten_error};
use std::pin::Pin;
use std::task::{Context, Poll};

/// The errors that a caller accepts.
#[derive(Clone, Copy)]
pub enum ErrorLength {
    Full,
    Short,
}

impl ErrorLength {
    pub fn of(request: &Request<Body>) -> Self {
        let value = request.headers().get(SHORT_ERRORS_METADATA);
        if value.is_some_and(|it| it == "true") { Self::Short } else { Self::Full }
    }

    pub fn apply<B>(self, mut response: Response<B>) -> Response<Body>
    where
        B: HttpBody<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<BoxError>,
    {
        match self {
            Self::Full => response.map(Body::new),
            Self::Short => {
                shorten_error(response.headers_mut());
                response.map(|body| Body::new(ShortTrailers(body)))
            }
        }
    }
}

/// A stream that has begun reports its error in the trailers.
struct ShortTrailers<B>(B);

impl<B: HttpBody + Unpin> HttpBody for ShortTrailers<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        Pin::new(&mut self.0).poll_frame(context).map_ok(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                shorten_error(trailers);
            }
            frame
        })
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
