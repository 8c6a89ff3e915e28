//! A server for applications whose port has both gRPC and HTTP/1, as that of etcd has.
//!
//! Owns: the settings of HTTP/1. Those of HTTP/2, and the limit of connections, are as on the port for gRPC alone: a
//! connection with a watch is never closed to make room, and clients may ping as often as they like. Must not know: the
//! services.

use crate::accept::{AcceptedConnection, Acceptor};
use crate::applications::serve_connections;
use crate::{
    APPLICATION_CONNECTION_WINDOW_BYTES, APPLICATION_STREAM_WINDOW_BYTES, APPLICATION_STREAMS_MAX,
    ClientKind, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, Security,
};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::transport::server::Connected as _;

/// An HTTP/1 connection is closed if the head of its next request has not arrived within this time.
const HEAD_TIMEOUT: Duration = Duration::from_secs(90);
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Answers the requests of a port. Each has the [`ConnectionInfo`](crate::ConnectionInfo) in its extensions.
pub trait MixedService: Send + Sync {
    fn serve(self: Arc<Self>, request: Request<Body>) -> BoxFuture<'static, Response<Body>>;
}

/// Serves until `stop` is cancelled, then waits for open calls. The caller must limit this wait.
pub fn serve_mixed(
    service: Arc<dyn MixedService>,
    listener: TcpListener,
    security: Security,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    let acceptor =
        Acceptor::new(listener, ClientKind::Applications, security.clone(), stop.clone());
    let serve = move |io, end| serve_connection(io, Arc::clone(&service), end);
    serve_connections(acceptor.with_http1(), serve, security, stop).boxed()
}

/// After `end`, the client is asked to leave, and its open calls are completed.
async fn serve_connection(
    io: AcceptedConnection,
    service: Arc<dyn MixedService>,
    end: CancellationToken,
) {
    let info = io.connect_info();
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(info.clone());
        Arc::clone(&service).serve(request.map(Body::new)).map(Ok::<_, Infallible>)
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .initial_stream_window_size(APPLICATION_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(APPLICATION_CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(APPLICATION_STREAMS_MAX)
        .max_local_error_reset_streams(None);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service));
    let ended = tokio::select! {
        biased;
        ended = connection.as_mut() => ended,
        () = end.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "the connection of an application failed");
    }
}
