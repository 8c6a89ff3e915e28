//! Errors that fit through a proxy, for the callers that ask for them.

use axum::BoxError;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::{Request, Response};
use http_body::Frame;
use http_body_util::BodyExt as _;
use rangedb_proto::error::{SHORT_ERRORS_METADATA, shorten_error};

pub fn wants_short_errors(request: &Request<Body>) -> bool {
    request.headers().get(SHORT_ERRORS_METADATA).is_some_and(|it| it == "true")
}

/// With `is_short`, shortens an error in the headers or the trailers of the response.
pub fn shorten_if<B>(is_short: bool, mut response: Response<B>) -> Response<Body>
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    if !is_short {
        return response.map(Body::new);
    }
    shorten_error(response.headers_mut());
    response.map(|body| Body::new(body.map_frame(shorten_trailers)))
}

/// A stream that has begun reports its error in the trailers.
fn shorten_trailers(mut frame: Frame<Bytes>) -> Frame<Bytes> {
    if let Some(trailers) = frame.trailers_mut() {
        shorten_error(trailers);
    }
    frame
}
