//! Runs an HTTP server until it is cancelled.
//!
//! Invariant: a new connection is always accepted, if necessary in place of the oldest one, so that health and metrics
//! stay available.

use super::log::LogAccess;
use crate::grpc::connections::{ConnectionLimiter, Evictable};
use crate::grpc::{
    APPLICATION_KEEPALIVE_TIMEOUT, AcceptedConnection, KEEPALIVE_INTERVAL, Port, Security,
    serve_connections,
};
use axum::Router;
use axum::http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use rangedb_host::boxed;
use rangedb_host::net::Listener;
use std::pin::pin;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::codegen::Service as _;

/// Enough for load balancers, monitoring and administrators.
const CONNECTIONS_MAX: usize = 64;
/// The percentage of the process's open files for the connections of applications.
const APPLICATIONS_PERCENT: usize = 20;
/// Maximum time for open requests to complete during shutdown.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for the open requests of a connection that must end.
const LAST_CALLS_TIMEOUT: Duration = Duration::from_secs(60);
/// Within this time after the last response, the head of the next request must have arrived.
const HEAD_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum size of the head of a request. It may contain two keys of 8 KiB, whose size percent-encoding triples.
const HEAD_BYTES_MAX: u32 = 64 << 10;
/// Maximum number of concurrent requests on an HTTP/2 connection, beyond those that the routes themselves admit.
const SPARE_STREAMS: u32 = 256;

/// The kind of clients that a server has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientKind {
    /// Any number of clients in any language, which may misbehave. The routes refuse more than `calls_max` open calls.
    Applications { calls_max: usize },
    /// The other processes of the cluster, and administration tools.
    Servers,
}

/// Serves until `cancel`, over HTTPS if `security` has certificates, then waits at most `DRAIN_TIMEOUT` for open
/// requests. The caller owns the task and awaits it at shutdown. Must be called on a tokio runtime.
pub fn serve_clients(
    listener: Listener,
    router: Router,
    clients: ClientKind,
    security: Security,
    cancel: CancellationToken,
) -> JoinHandle<()> {
    let (limiter, calls_max) = match clients {
        ClientKind::Applications { calls_max } => (
            ConnectionLimiter::percent_of_open_files(APPLICATIONS_PERCENT, Evictable::All),
            calls_max,
        ),
        ClientKind::Servers => (ConnectionLimiter::new(CONNECTIONS_MAX, Evictable::All), 0),
    };
    let streams_max = u32::try_from(calls_max).unwrap_or(u32::MAX).saturating_add(SPARE_STREAMS);
    let (has_certificates, stop) = (security.is_enabled(), cancel.clone());
    let serve = move |(io, info, name): AcceptedConnection, end| {
        let accepted = (io.with_lingering(stop.clone()), info, name);
        boxed(serve_connection(accepted, router.clone(), streams_max, has_certificates, end))
    };
    let serving =
        serve_connections(listener, limiter, Port::Http, security, cancel.clone(), Box::new(serve));
    tokio::spawn(boxed(async move {
        let drain_timeout = async {
            cancel.cancelled().await;
            sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            () = serving => {}
            () = drain_timeout => tracing::warn!("HTTP requests were still open at shutdown"),
        }
    }))
}

async fn serve_connection(
    (io, info, _): AcceptedConnection,
    router: Router,
    streams_max: u32,
    has_certificates: bool,
    end: CancellationToken,
) {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX as usize);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(APPLICATION_KEEPALIVE_TIMEOUT)
        .max_concurrent_streams(streams_max)
        .max_pending_accept_reset_streams(SPARE_STREAMS as usize)
        .max_header_list_size(HEAD_BYTES_MAX);
    let log_access = LogAccess::of_peer(&info, has_certificates);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(info.clone());
        request.extensions_mut().insert(log_access);
        router.clone().call(request)
    });
    let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service));
    // An error means that the client left or violated the protocol. Other connections are not affected.
    tokio::select! {
        _ended = connection.as_mut() => return,
        () = end.cancelled() => {}
    }
    connection.as_mut().graceful_shutdown();
    // A watch has no end of its own: its client goes on with another connection.
    let _ended = timeout(LAST_CALLS_TIMEOUT, connection).await;
}
