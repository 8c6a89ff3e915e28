//! Runs an HTTP server until it is cancelled.

use super::lingering::Lingering;
use super::listener::{BoundedListener, ClientKind};
use super::log::LogAccess;
use crate::grpc::connections::ConnectionSlot;
use crate::grpc::{
    APPLICATION_KEEPALIVE_TIMEOUT, Connection, ConnectionInfo, KEEPALIVE_INTERVAL, Security, Stream,
};
use axum::Router;
use axum::http::Request;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use rangedb_host::boxed;
use rangedb_host::net::{Listener, Socket};
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::codegen::Service;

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

/// Serves plain HTTP until `cancel`, then waits at most `DRAIN_TIMEOUT` for open requests. The caller owns the task and
/// awaits it at shutdown. Must be called on a tokio runtime.
pub fn serve(listener: Listener, router: Router, cancel: CancellationToken) -> JoinHandle<()> {
    serve_clients(listener, router, ClientKind::Servers, Security::default(), cancel)
}

/// Like [`serve`], for the given kind of clients, and over HTTPS if `security` has certificates.
pub fn serve_clients(
    listener: Listener,
    router: Router,
    clients: ClientKind,
    security: Security,
    cancel: CancellationToken,
) -> JoinHandle<()> {
    let calls_max = match clients {
        ClientKind::Applications { calls_max } => u32::try_from(calls_max).unwrap_or(u32::MAX),
        ClientKind::Servers => 0,
    };
    let streams_max = calls_max.saturating_add(SPARE_STREAMS);
    tokio::spawn(boxed(run(
        BoundedListener::new(listener, clients),
        router,
        streams_max,
        security,
        cancel,
    )))
}

async fn run(
    listener: BoundedListener,
    router: Router,
    streams_max: u32,
    security: Security,
    cancel: CancellationToken,
) {
    let connections = TaskTracker::new();
    while let Some((io, slot)) = cancel.run_until_cancelled(listener.accept()).await {
        let (router, security, cancel) = (router.clone(), security.clone(), cancel.clone());
        connections.spawn(boxed(async move {
            let accepted = cancel.run_until_cancelled(accept(&security, io, slot)).await;
            if let Some(Some((io, peer))) = accepted {
                let router = PeerRouter { router, peer };
                serve_connection(io, router, streams_max, &security, cancel).await;
            }
        }));
    }
    drop(listener);
    connections.close();
    if timeout(DRAIN_TIMEOUT, connections.wait()).await.is_err() {
        tracing::warn!("HTTP requests were still open at shutdown");
    }
}

/// Completes the handshake. It does not delay other connections, because each has its own task.
async fn accept(
    security: &Security,
    io: Socket,
    slot: ConnectionSlot,
) -> Option<(Connection<Stream>, Peer)> {
    io.limit_unsent();
    let io = security.accept_http(io, &slot).await?;
    let connection = io.info().clone();
    let log_access = LogAccess::of_peer(&connection, security.is_enabled());
    Some((Connection::evictable(io, slot), Peer { connection, log_access }))
}

/// What every request contains about its connection.
#[derive(Clone)]
struct Peer {
    connection: ConnectionInfo,
    log_access: LogAccess,
}

/// The routes for one connection.
#[derive(Clone)]
struct PeerRouter {
    router: Router,
    peer: Peer,
}

impl<B> Service<Request<B>> for PeerRouter
where
    Router: Service<Request<B>>,
{
    type Response = <Router as Service<Request<B>>>::Response;
    type Error = <Router as Service<Request<B>>>::Error;
    type Future = <Router as Service<Request<B>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        <Router as Service<Request<B>>>::poll_ready(&mut self.router, cx)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let Peer { connection, log_access } = self.peer.clone();
        request.extensions_mut().insert(connection);
        request.extensions_mut().insert(log_access);
        self.router.call(request)
    }
}

async fn serve_connection(
    io: Connection<Stream>,
    router: PeerRouter,
    streams_max: u32,
    security: &Security,
    cancel: CancellationToken,
) {
    let mut removals = security.removals();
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
    let service = TowerToHyperService::new(router);
    let io = TokioIo::new(Lingering::new(io, cancel.clone()));
    let mut connection = pin!(builder.serve_connection(io, service));
    // An error means that the client left or violated the protocol. Other connections are not affected.
    tokio::select! {
        _ended = connection.as_mut() => return,
        () = cancel.cancelled() => {}
        () = security.wait_for_removal(&mut removals) => {}
    }
    connection.as_mut().graceful_shutdown();
    // A watch has no end of its own: its client goes on with another connection.
    let _ended = timeout(LAST_CALLS_TIMEOUT, connection).await;
}
