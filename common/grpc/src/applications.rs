//! The server for applications: HTTP/2 connections whose calls go to one function.
//!
//! tonic's server and router put about ten layers before a service. That is of no account for the long streams between
//! servers, but each unary call of an application would pass them.
//!
//! Owns: the transport settings and the graceful end of these connections. Must not know: the services.

use crate::accept::{AcceptedConnection, Acceptor};
use crate::{
    APPLICATION_CONNECTION_WINDOW_BYTES, APPLICATION_STREAM_WINDOW_BYTES, APPLICATION_STREAMS_MAX,
    ClientKind, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, Security,
};
use futures::FutureExt as _;
use hyper::body::{Body, Bytes, Incoming};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::convert::Infallible;
use std::pin::pin;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::codegen::StdError;
use tonic::transport::server::Connected as _;

/// Serves applications until `stop` is cancelled, then waits for open calls. The caller must limit this wait. Each
/// request has the [`ConnectionInfo`](crate::ConnectionInfo) in its extensions.
pub async fn serve_applications<S, F, B>(
    serve: S,
    listener: TcpListener,
    security: Security,
    stop: CancellationToken,
) where
    S: Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
{
    let acceptor =
        Acceptor::new(listener, ClientKind::Applications, security.clone(), stop.clone());
    let serve = move |io, end| serve_connection(io, serve.clone(), end);
    serve_connections(acceptor, serve, security, stop).await;
}

/// Serves each connection in a task, until `stop` is cancelled and all have ended. The token of a connection is
/// cancelled when its client shall leave.
pub async fn serve_connections<F: Future<Output = ()> + Send + 'static>(
    mut acceptor: Acceptor,
    mut serve: impl FnMut(AcceptedConnection, CancellationToken) -> F,
    security: Security,
    stop: CancellationToken,
) {
    let mut removals = security.removals();
    let (accepted, mut incoming) = mpsc::unbounded_channel();
    let connections = TaskTracker::new();
    while !stop.is_cancelled() {
        let end = stop.child_token();
        let start_connections = async {
            while let Some(io) = incoming.recv().await {
                connections.spawn(serve(io, end.clone()));
            }
        };
        tokio::select! {
            () = acceptor.run(&accepted) => {}
            () = start_connections => {}
            // After the removal of a certificate authority, all clients must connect again.
            () = security.wait_for_removal(&mut removals) => {}
            () = stop.cancelled() => {}
        }
        end.cancel();
    }
    drop((acceptor, incoming));
    connections.close();
    connections.wait().await;
}

/// After `end`, the client is asked to leave, and its open calls are completed.
async fn serve_connection<S, F, B>(io: AcceptedConnection, serve: S, end: CancellationToken)
where
    S: Fn(Request<Incoming>) -> F + Send + 'static,
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
{
    let info = io.connect_info();
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(info.clone());
        serve(request).map(Ok::<_, Infallible>)
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .initial_stream_window_size(APPLICATION_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(APPLICATION_CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(APPLICATION_STREAMS_MAX)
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
