//! A channel that is kept for one process of the cluster, and leaves a connection that leads to another one.
//!
//! A name may lead to the wrong process for a while: DNS caches outlive pods, whose addresses are reused. That process
//! keeps the connection healthy, so tonic would never resolve the name again. Only the answers show the mistake, and a
//! wrong process may be of any kind or release. So every answer that it could give causes a new connection, also if the
//! right process has given it.
//!
//! Invariants: open calls stay on their connection; a channel replaces at most one connection in
//! [`CONNECTION_AGE_MIN`].

use crate::{CONNECTION_AGE_MIN, Endpoint, KEEPALIVE_TIMEOUT};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use tokio::time::Instant;
use tonic::Code;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, StatusCode};
use tonic::transport::{Channel, Error};
use tower::{Service, ServiceExt as _};

/// Connects at the first call. Clones share the connection.
#[derive(Clone, Debug)]
pub struct PeerChannel(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    endpoint: Endpoint,
    current: Mutex<Option<Arc<PeerConnection>>>,
}

#[derive(Debug)]
struct PeerConnection {
    channel: Channel,
    opened_at: Instant,
    /// It may lead to another process.
    is_suspect: AtomicBool,
    /// When the first call began after the last response.
    unanswered_since: Mutex<Option<Instant>>,
}

impl PeerChannel {
    pub fn new(endpoint: Endpoint) -> Self {
        Self(Arc::new(Shared { endpoint, current: Mutex::new(None) }))
    }

    /// Later calls resolve the name again. For a successful answer whose content shows another process.
    pub fn reconnect(&self) {
        if let Some(connection) = &*self.0.current.lock() {
            connection.is_suspect.store(true, Ordering::Relaxed);
        }
    }

    /// The connection for a call that begins now.
    fn connection(&self, now: Instant) -> Arc<PeerConnection> {
        let mut current = self.0.current.lock();
        current.take_if(|connection| connection.must_be_replaced(now));
        let connection = current.get_or_insert_with(|| {
            Arc::new(PeerConnection {
                channel: self.0.endpoint.connect_lazy(),
                opened_at: now,
                is_suspect: AtomicBool::new(false),
                unanswered_since: Mutex::new(None),
            })
        });
        connection.unanswered_since.lock().get_or_insert(now);
        Arc::clone(connection)
    }
}

impl PeerConnection {
    fn must_be_replaced(&self, now: Instant) -> bool {
        // Keepalives do not detect a server that answers pings and no calls.
        let is_silent =
            self.unanswered_since.lock().is_some_and(|since| now - since >= KEEPALIVE_TIMEOUT);
        let is_suspect = self.is_suspect.load(Ordering::Relaxed);
        is_silent || (is_suspect && now - self.opened_at >= CONNECTION_AGE_MIN)
    }
}

impl Service<Request<Body>> for PeerChannel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Response<Body>, Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let connection = self.connection(Instant::now());
        Box::pin(async move {
            // After a failed connection, tonic resolves the name again by itself.
            let response = connection.channel.clone().oneshot(request).await?;
            *connection.unanswered_since.lock() = None;
            if may_be_from_another_process(&response) {
                connection.is_suspect.store(true, Ordering::Relaxed);
            }
            Ok(response)
        })
    }
}

/// The status of a call that has failed before its first message. It is in the head of the response.
pub fn early_status<B>(response: &Response<B>) -> Option<Code> {
    response.headers().get("grpc-status").map(|status| Code::from_bytes(status.as_bytes()))
}

fn may_be_from_another_process(response: &Response<Body>) -> bool {
    use Code::{FailedPrecondition, PermissionDenied, Unauthenticated, Unavailable, Unimplemented};
    match early_status(response) {
        // Another member, node or cluster; another kind of process; one that is not able to check the call yet.
        Some(
            FailedPrecondition | Unimplemented | PermissionDenied | Unauthenticated | Unavailable,
        ) => true,
        Some(_) => false,
        // No server of gRPC.
        None => {
            let content = response.headers().get("content-type");
            let is_grpc = content.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));
            response.status() != StatusCode::OK || !is_grpc
        }
    }
}

#[cfg(test)]
#[cfg(feature = "server")]
mod tests {
    use super::*;
    use crate::{ConnectionInfo, Port, PortService, Security, endpoint, serve_port};
    use std::net::SocketAddr;
    use std::time::Duration;
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;
    use tokio_util::sync::{CancellationToken, DropGuard};
    use tonic::Status;
    use tonic::service::AxumBody;

    /// Reports the client's end of each call, and answers as the path says: a gRPC status, `page` or `never`.
    struct Scripted(mpsc::UnboundedSender<SocketAddr>);

    impl PortService for Scripted {
        fn serve(
            self: Arc<Self>,
            request: Request<AxumBody>,
        ) -> BoxFuture<'static, Response<AxumBody>> {
            let client = request.extensions().get::<ConnectionInfo>().unwrap().address;
            self.0.send(client.unwrap()).unwrap();
            Box::pin(async move {
                match &request.uri().path()[1..] {
                    "page" => Response::default(),
                    "never" => std::future::pending().await,
                    code => Status::new(Code::from_bytes(code.as_bytes()), "").into_http(),
                }
            })
        }
    }

    struct Fixture {
        endpoint: Endpoint,
        clients: mpsc::UnboundedReceiver<SocketAddr>,
        _stops: DropGuard,
    }

    impl Fixture {
        async fn start(port: Port) -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let endpoint = endpoint(&listener.local_addr().unwrap().to_string()).unwrap();
            let ((sender, clients), stop) = (mpsc::unbounded_channel(), CancellationToken::new());
            let service = Arc::new(Scripted(sender));
            tokio::spawn(serve_port(
                service,
                listener.into(),
                port,
                Security::default(),
                stop.clone(),
            ));
            Self { endpoint, clients, _stops: stop.drop_guard() }
        }

        /// Returns the client's end of the connection that carried the call.
        async fn call(&mut self, channel: &PeerChannel, answer: &str) -> SocketAddr {
            let called = tokio::spawn(channel.clone().oneshot(request(answer)));
            let client = self.clients.recv().await.unwrap();
            if answer != "never" {
                called.await.unwrap().unwrap();
            }
            client
        }
    }

    fn request(answer: &str) -> Request<Body> {
        Request::post(format!("/{answer}")).body(Body::empty()).unwrap()
    }

    async fn advance(time: Duration) {
        tokio::time::pause();
        tokio::time::advance(time).await;
        tokio::time::resume();
    }

    #[tokio::test]
    async fn a_connection_is_left_after_every_answer_that_another_process_may_give() {
        let mut server = Fixture::start(Port::Applications).await;
        let refusals = ["7", "9", "12", "14", "16", "page"].map(|answer| (answer, true));
        for (answer, is_left) in
            refusals.into_iter().chain([("0", false), ("3", false), ("8", false)])
        {
            let channel = PeerChannel::new(server.endpoint.clone());
            let first = server.call(&channel, answer).await;
            advance(CONNECTION_AGE_MIN).await;
            assert_eq!(server.call(&channel, "0").await != first, is_left, "{answer}");
        }
    }

    #[tokio::test]
    async fn a_connection_is_left_on_request_but_not_while_it_is_new() {
        let mut server = Fixture::start(Port::Applications).await;
        let channel = PeerChannel::new(server.endpoint.clone());
        server.call(&channel, "0").await;
        let first = channel.connection(Instant::now());
        channel.reconnect();
        assert!(Arc::ptr_eq(&first, &channel.connection(first.opened_at)));
        assert!(!Arc::ptr_eq(&first, &channel.connection(first.opened_at + CONNECTION_AGE_MIN)));
    }

    #[tokio::test]
    async fn a_connection_is_left_if_its_server_answers_only_pings() {
        let mut server = Fixture::start(Port::Applications).await;
        let channel = PeerChannel::new(server.endpoint.clone());
        let first = server.call(&channel, "never").await;
        advance(KEEPALIVE_TIMEOUT).await;
        assert_ne!(server.call(&channel, "0").await, first);
    }

    #[tokio::test]
    async fn an_internal_port_sends_away_a_client_that_calls_an_unknown_service() {
        let mut server = Fixture::start(Port::Internal).await;
        let channel = server.endpoint.connect_lazy();
        channel.clone().oneshot(request("12")).await.unwrap();
        let first = server.clients.recv().await.unwrap();
        advance(CONNECTION_AGE_MIN).await;
        for _ in 0..100 {
            // A call may fail while the connection ends.
            let _called = channel.clone().oneshot(request("12")).await;
            if server.clients.try_recv().is_ok_and(|client| client != first) {
                return;
            }
        }
        panic!("the client is still on its first connection");
    }
}
