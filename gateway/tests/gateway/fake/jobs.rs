//! The backup service of a placement member that has none, or whose answer is still missing.

use super::store::Store;
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::{Code, Status};

#[derive(Clone)]
pub struct FakeJobs(pub Arc<Store>);

impl NamedService for FakeJobs {
    const NAME: &'static str = "rangedb.internal.v1.PlacementBackups";
}

impl Service<http::Request<Body>> for FakeJobs {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Request<Body>) -> Self::Future {
        let is_down = self.0.jobs_down.load(Ordering::SeqCst);
        let code = if is_down { Code::Internal } else { Code::Unimplemented };
        ready(Ok(Status::new(code, "a fake without jobs").into_http()))
    }
}
