//! Errors that fit through a proxy, for the callers that ask for them.

use axum::BoxError;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::{Request, Response};
use http_body::Frame;
use http_body_util::BodyExt as _;
use rangedb_proto::error::{SHORT_ERRORS_METADATA, shorten_error};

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
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        match self {
            Self::Full => response.map(Body::new),
            Self::Short => {
                shorten_error(response.headers_mut());
                response.map(|body| Body::new(body.map_frame(shorten_trailers)))
            }
        }
    }
}

/// A stream that has begun reports its error in the trailers.
fn shorten_trailers(mut frame: Frame<Bytes>) -> Frame<Bytes> {
    if let Some(trailers) = frame.trailers_mut() {
        shorten_error(trailers);
    }
    frame
}
