//! The backup service of a placement member. It answers the first request for the jobs with an empty list, and no other.

use super::store::Store;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, poll_fn};
use http_body::{Body as _, Frame};
use prost::Message as _;
use rangedb_proto::internal::v1::ListJobsResponse;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

/// The flag and the length that precede a gRPC message.
const PREFIX_BYTES: usize = 5;

#[derive(Clone)]
pub struct FakeJobs(pub Arc<Store>);

impl NamedService for FakeJobs {
    const NAME: &'static str = "rangedb.internal.v1.PlacementBackups";
}

impl Service<http::Request<Body>> for FakeJobs {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let is_down = self.0.jobs_down.load(Ordering::SeqCst);
        async move {
            if is_down || !is_first_listing(request).await {
                return Ok(Status::internal("a fake without jobs").into_http());
            }
            Ok(http::Response::new(Body::new(Frames::of_empty_listing())))
        }
        .boxed()
    }
}

/// The first request names no revision, so its message is empty.
async fn is_first_listing(mut request: http::Request<Body>) -> bool {
    let frame = poll_fn(|context| Pin::new(request.body_mut()).poll_frame(context)).await;
    let data = frame.and_then(|frame| frame.ok()?.into_data().ok());
    request.uri().path().ends_with("/ListJobs") && data.is_some_and(|it| it.len() == PREFIX_BYTES)
}

/// The body of a response.
struct Frames(VecDeque<Frame<Bytes>>);

impl Frames {
    fn of_empty_listing() -> Self {
        let listing =
            ListJobsResponse { revision: 1, ..ListJobsResponse::default() }.encode_to_vec();
        let length = u32::try_from(listing.len()).unwrap().to_be_bytes();
        let mut trailers = http::HeaderMap::new();
        Status::ok("").add_header(&mut trailers).unwrap();
        let data = [&[0], &length[..], &listing].concat();
        Self([Frame::data(data.into()), Frame::trailers(trailers)].into())
    }
}

impl http_body::Body for Frames {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.pop_front().map(Ok))
    }
}
