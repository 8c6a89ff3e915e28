//! The server for applications: connections whose calls go to one function.
//!
//! tonic's server and router put about ten layers before a service. That is of no account for the long streams between
//! servers, but each unary call of an application would pass them.
//!
//! Owns: the transport settings and the graceful end of these connections. Must not know: the services.

use crate::accept::{AcceptedConnection, Acceptor};
use crate::security::Port;
use crate::{
    APPLICATION_CONNECTION_WINDOW_BYTES, APPLICATION_STREAM_WINDOW_BYTES, APPLICATION_STREAMS_MAX,
    KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, Security,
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
use tokio_util::task::TaskTracker;
use tonic::service::AxumBody as Body;
use tonic::transport::server::Connected as _;

/// An HTTP/1 connection is closed if the head of its next request has not arrived within this time.
const HEAD_TIMEOUT: Duration = Duration::from_secs(90);
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Answers the requests of a port. Each has the [`ConnectionInfo`](crate::ConnectionInfo) in its extensions.
pub trait ApplicationService: Send + Sync {
    /// True if the port also takes HTTP/1, as that of etcd does.
    fn has_http1(&self) -> bool {
        false
    }

    fn serve(self: Arc<Self>, request: Request<Body>) -> BoxFuture<'static, Response<Body>>;
}

/// Serves applications until `stop` is cancelled, then waits for open calls. The caller must limit this wait.
pub fn serve_applications(
    service: Arc<dyn ApplicationService>,
    listener: TcpListener,
    security: Security,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    let port = if service.has_http1() { Port::Http } else { Port::Applications };
    let mut acceptor = Acceptor::new(listener, port, security.clone(), stop.clone());
    // Boxed, so that the server is compiled once, in this crate.
    Box::pin(async move {
        let mut removals = security.removals();
        let connections = TaskTracker::new();
        while !stop.is_cancelled() {
            let end = stop.child_token();
            let serve = |io| serve_connection(io, Arc::clone(&service), end.clone());
            tokio::select! {
                () = acceptor.run(|io| drop(connections.spawn(serve(io)))) => {}
                // After the removal of a certificate authority, all clients must connect again.
                () = security.wait_for_removal(&mut removals) => {}
                () = stop.cancelled() => {}
            }
            end.cancel();
        }
        drop(acceptor);
        connections.close();
        connections.wait().await;
    })
}

/// After `end`, the client is asked to leave, and its open calls are completed.
async fn serve_connection(
    io: AcceptedConnection,
    service: Arc<dyn ApplicationService>,
    end: CancellationToken,
) {
    let builder = Builder::new(TokioExecutor::new());
    let mut builder = if service.has_http1() { builder } else { builder.http2_only() };
    let info = io.connect_info();
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(info.clone());
        Arc::clone(&service).serve(request.map(Body::new)).map(Ok::<_, Infallible>)
    });
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .initial_stream_window_size(APPLICATION_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(APPLICATION_CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(APPLICATION_STREAMS_MAX)
        // All calls of a client may time out while this process is busy. Past this limit the connection is closed.
        .max_pending_accept_reset_streams(APPLICATION_STREAMS_MAX as usize)
        // The count never falls, so a limit would close connections that merely live long.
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
