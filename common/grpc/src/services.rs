//! What answers the calls of a port.

use futures::future::{BoxFuture, FutureExt as _};
use hyper::{Request, Response};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;
use tonic::body::Body as GrpcBody;
use tonic::server::NamedService;
use tonic::service::{AxumBody as Body, Routes};
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt as _};

/// Answers the requests of a port. Each has the [`ConnectionInfo`](crate::ConnectionInfo) in its extensions.
pub trait PortService: Send + Sync {
    fn serve(self: Arc<Self>, request: Request<Body>) -> BoxFuture<'static, Response<Body>>;

    /// The number of open calls beyond which the service itself refuses further ones; 0 if it has no such limit. An
    /// application's connection may have more than these, so that its calls are refused and do not wait in the client.
    fn calls_max(&self) -> usize {
        0
    }
}

/// A call that has not begun its response within its `grpc-timeout` is cancelled.
impl PortService for Routes {
    fn serve(self: Arc<Self>, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let header = request.headers().get("grpc-timeout").and_then(|it| it.to_str().ok());
        let time = header.and_then(parse_timeout).unwrap_or(Duration::MAX);
        let served = tokio::time::timeout(time, Self::clone(&self).call(request));
        Box::pin(served.map(|served| match served {
            Ok(Ok(response)) => response.map(Body::new),
            Err(_elapsed) => Status::cancelled("Timeout expired").into_http(),
        }))
    }
}

/// A gRPC service without its type. `Routes::add_service` compiles some 100 functions of axum for each type, and this
/// allocates a little more for each call.
pub struct AnyService(
    &'static str,
    BoxCloneSyncService<Request<GrpcBody>, Response<GrpcBody>, Infallible>,
);

impl<S> From<S> for AnyService
where
    S: Service<Request<GrpcBody>, Response = Response<GrpcBody>, Error = Infallible>,
    S: NamedService + Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
{
    fn from(service: S) -> Self {
        Self(S::NAME, BoxCloneSyncService::new(service))
    }
}

/// Adds services that are not on the path of a get, a put or a transaction.
pub fn add_services(routes: Routes, services: Vec<AnyService>) -> Routes {
    let mut router = routes.into_axum_router();
    for AnyService(name, service) in services {
        let service = service.map_request(|request: Request<Body>| request.map(GrpcBody::new));
        router = router.route_service(&format!("/{name}/{{*rest}}"), service);
    }
    router.into()
}

/// Parses `grpc-timeout`: at most eight digits and a unit (gRPC over HTTP/2, "Timeout").
pub fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_is_read_as_grpc_defines_it() {
        assert_eq!(parse_timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(parse_timeout("3S"), Some(Duration::from_secs(3)));
        assert_eq!(parse_timeout("1H"), Some(Duration::from_secs(3600)));
        for bad in ["", "S", "-1S", "123456789S", "5x", "5", "ü"] {
            assert_eq!(parse_timeout(bad), None, "{bad}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_without_a_response_ends_at_its_timeout() {
        let mut routes = Routes::default();
        let never = tower::service_fn(|_| std::future::pending::<Result<Response<Body>, _>>());
        *routes.axum_router_mut() = routes.clone().into_axum_router().route_service("/x/Y", never);
        let request = Request::post("/x/Y").header("grpc-timeout", "5S").body(Body::empty());
        let began = tokio::time::Instant::now();
        let response = Arc::new(routes).serve(request.unwrap()).await;
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!((status.code(), began.elapsed().as_secs()), (tonic::Code::Cancelled, 5));
    }
}
