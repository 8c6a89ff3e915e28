//! A port without services, for the tests of the transport.

use crate::ApplicationService;
use futures::future::BoxFuture;
use hyper::{Request, Response};
use std::sync::Arc;
use tonic::service::AxumBody as Body;

struct NoServices;

impl ApplicationService for NoServices {
    fn serve(self: Arc<Self>, _: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async { tonic::Status::unimplemented("").into_http() })
    }
}

pub fn no_services() -> Arc<dyn ApplicationService> {
    Arc::new(NoServices)
}
