//! Traces of whole gRPC and HTTP calls, whose context is in a header.

use super::context::HEADER;
use super::{CallerTrace, TraceContext, TraceSpan, sample, within};
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use futures::future::Either;
use tonic::service::{Interceptor, Routes};
use tonic::{Code, Status};

/// Callers choose the path, so the name that is made of it is limited.
const NAME_CHARS_MAX: usize = 80;

/// Serves a call of an application, in a span if it may be traced and is sampled.
pub fn serve_call<F: Future<Output = Response>>(
    request: Request,
    may_trace: bool,
    service: impl FnOnce(Request) -> F,
) -> impl Future<Output = Response> {
    let caller = CallerTrace::of_call(request.headers());
    if may_trace && sample(caller) {
        return Either::Left(Box::pin(serve_in_span(caller.parent(), request, service)));
    }
    Either::Right(service(request))
}

/// Adds a span to the calls that another process of the cluster has sampled.
pub fn continue_traces(services: Routes) -> Routes {
    let serve = |request: Request, next: Next| async move {
        match CallerTrace::of_call(request.headers()).parent() {
            None => next.run(request).await,
            parent => serve_in_span(parent, request, |request| next.run(request)).await,
        }
    };
    services.into_axum_router().layer(from_fn(serve)).into()
}

/// The span ends with the head of the response, which contains the error of a refused call.
async fn serve_in_span<F: Future<Output = Response>>(
    parent: Option<TraceContext>,
    request: Request,
    service: impl FnOnce(Request) -> F,
) -> Response {
    let name = span_name(request.method().as_str(), request.uri().path());
    let mut span = TraceSpan::server(name, parent);
    let response = within(span.context(), service(request)).await;
    let status = response.status();
    span.set("http.response.status_code", status.as_u16().into());
    if status.is_server_error() {
        span.set_error(status.canonical_reason().unwrap_or_default());
    }
    let code = response.headers().get("grpc-status").map(|code| Code::from_bytes(code.as_bytes()));
    if let Some(code) = code.filter(|code| *code != Code::Ok) {
        span.set("rpc.grpc.status_code", code as u64);
        span.set_error(code.description());
    }
    response
}

/// The gRPC method, or the HTTP method with the first segment of the path: the rest may be a key.
fn span_name(method: &str, path: &str) -> String {
    let path = path.trim_start_matches('/');
    let name = if path.starts_with("rangedb.") {
        path.to_owned()
    } else {
        format!("{method} /{}", path.split('/').next().unwrap_or_default())
    };
    name.chars().take(NAME_CHARS_MAX).collect()
}

/// Adds the context of the running task to the calls of a client, besides what another interceptor adds.
#[derive(Clone, Copy, Debug)]
pub struct Propagation<I>(pub I);

impl<I: Interceptor> Interceptor for Propagation<I> {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, Status> {
        if let Some(header) = TraceContext::current().and_then(|it| it.header().parse().ok()) {
            request.metadata_mut().insert(HEADER, header);
        }
        self.0.call(request)
    }
}
