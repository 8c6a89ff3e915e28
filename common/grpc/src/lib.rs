//! gRPC transport between the processes of a cluster, and between clients and gateways.
//!
//! Owns: connecting, TLS, keepalive, flow-control windows, connection limits and timeouts, and when a connection
//! writes. Must not know: services and messages.

mod accept;
mod authority;
mod connection;
pub mod connections;
mod connector;
mod corked;
mod security;
mod stream;

pub use accept::{ACCEPT_RETRY_INTERVAL, is_connection_error};
pub use connection::Connection;
pub use security::{
    CertificateError, ConnectionInfo, PeerIdentity, ProcessKind, ProcessKinds, Security,
};
pub use stream::Stream;

use accept::Acceptor;
use connector::Connector;
use futures::stream::{FuturesUnordered, StreamExt as _, poll_fn};
use std::convert::Infallible;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::codegen::http::uri::Scheme;
use tonic::transport::server::Router;
use tonic::transport::{Channel, Error, Server, Uri};

/// Maximum time for connecting, so that an unreachable machine does not block a caller.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// An HTTP/2 ping is sent after this time without traffic …
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// … and the connection is closed if no response arrives within this time.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP keepalive, for connections without an HTTP/2 session.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);
/// Flow-control window of one stream. Streams carry many requests in each message, and the window must not limit their
/// throughput.
pub const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// Flow-control window of one connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// Maximum number of concurrent streams (calls) on a connection between servers.
pub const CONCURRENT_STREAMS_MAX: u32 = 4096;
/// Maximum number of concurrent streams on a connection from an application. Further calls wait in the client.
pub const APPLICATION_STREAMS_MAX: u32 = 1024;
/// Flow-control windows for applications. The server buffers data that it has not read yet, and there may be thousands
/// of applications.
pub const APPLICATION_STREAM_WINDOW_BYTES: u32 = 1 << 20;
pub const APPLICATION_CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// Maximum size of a message. A value may have 8 MiB, a Raft entry 16 MiB and a batch 64 MiB.
pub const MESSAGE_BYTES_MAX: usize = 80 << 20;

/// A text that is not the address of a gRPC server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an address; write HOST:PORT, for example 127.0.0.1:8081")]
pub struct InvalidAddress(pub String);

/// The kind of clients that a server has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientKind {
    /// Any number of clients in any language, which may misbehave.
    Applications,
    /// The other processes of the cluster, and administration tools.
    Servers,
}

impl ClientKind {
    /// The percentage of the process's open files that connections may use. Storage engines need many files, and the
    /// HTTP server always needs some.
    const fn percent_of_open_files(self) -> usize {
        match self {
            Self::Applications => 70,
            Self::Servers => 25,
        }
    }
}

/// A server for the processes of the cluster, with the transport settings and without services.
#[must_use]
pub fn server_builder() -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(CONCURRENT_STREAMS_MAX)
}

/// A server for applications, with the transport settings and without services.
#[must_use]
pub fn application_server_builder() -> Server {
    server_builder()
        .initial_stream_window_size(APPLICATION_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(APPLICATION_CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(APPLICATION_STREAMS_MAX)
}

/// Serves the processes of the cluster over plain TCP until `stop` is cancelled, then waits for open calls. The caller
/// must limit this wait.
///
/// # Errors
/// The server failed.
pub async fn serve(
    router: Router,
    listener: TcpListener,
    stop: CancellationToken,
) -> Result<(), Error> {
    serve_clients(router, listener, ClientKind::Servers, Security::default(), stop).await
}

/// Like [`serve`], for the given kind of clients, and with TLS if `security` has certificates.
///
/// # Errors
/// The server failed.
pub async fn serve_clients(
    router: Router,
    listener: TcpListener,
    clients: ClientKind,
    security: Security,
    stop: CancellationToken,
) -> Result<(), Error> {
    let mut removals = security.removals();
    let mut acceptor = Acceptor::new(listener, clients, security.clone(), stop.clone());
    let mut servers = FuturesUnordered::new();
    while !stop.is_cancelled() {
        let (accepted, mut connections) = mpsc::unbounded_channel();
        let connections = poll_fn(move |cx| {
            connections.poll_recv(cx).map(|connection| connection.map(Ok::<_, Infallible>))
        });
        let stopped = stop.clone().cancelled_owned();
        servers.push(router.clone().serve_with_incoming_shutdown(connections, stopped));
        // After the removal of a certificate authority, all clients must connect again. Without further connections the
        // present server asks them to, completes the open calls, and ends. The next one serves new connections.
        loop {
            tokio::select! {
                () = acceptor.run(&accepted) => {}
                () = security.wait_for_removal(&mut removals) => break,
                () = stop.cancelled() => break,
                Some(ended) = servers.next() => ended?,
            }
        }
    }
    drop(acceptor);
    while let Some(ended) = servers.next().await {
        ended?;
    }
    Ok(())
}

/// The address of a server, with the connection settings.
#[derive(Clone, Debug)]
pub struct Endpoint {
    endpoint: tonic::transport::Endpoint,
    /// The address was given as `https://…`.
    is_https: bool,
    security: Security,
    /// The kinds of process that the server may be.
    servers: ProcessKinds,
}

impl Endpoint {
    /// Uses TLS if `security` has certificates. Then the server must be a process of one of these kinds.
    #[must_use]
    pub fn with_security(mut self, security: &Security, servers: impl Into<ProcessKinds>) -> Self {
        if security.is_enabled() {
            let mut parts = self.endpoint.uri().clone().into_parts();
            parts.scheme = Some(Scheme::HTTPS);
            // Only requests contain the origin. tonic itself would not connect to `https` without its own TLS.
            if let Ok(origin) = Uri::from_parts(parts) {
                self.endpoint = self.endpoint.origin(origin);
            }
        }
        self.security = security.clone();
        self.servers = servers.into();
        self
    }

    /// Connects now.
    ///
    /// # Errors
    /// The server did not respond within [`CONNECT_TIMEOUT`].
    pub async fn connect(&self) -> Result<Channel, Error> {
        self.endpoint.connect_with_connector(self.connector()).await
    }

    /// Connects at the first use, and reconnects automatically.
    #[must_use]
    pub fn connect_lazy(&self) -> Channel {
        self.endpoint.connect_with_connector_lazy(self.connector())
    }

    fn connector(&self) -> Connector {
        Connector::new(self.security.clone(), self.servers, self.is_https)
    }
}

/// Parses the address of a server: `HOST:PORT`, `http://…` or `https://…`.
///
/// # Errors
/// The text is not an address.
pub fn endpoint(address: &str) -> Result<Endpoint, InvalidAddress> {
    let refused = || InvalidAddress(address.to_owned());
    let (is_https, uri) = match address.strip_prefix("https://") {
        Some(rest) => (true, format!("http://{rest}")),
        None if address.contains("://") => (false, address.to_owned()),
        None => (false, format!("http://{address}")),
    };
    let endpoint = tonic::transport::Endpoint::from_shared(uri).map_err(|_| refused())?;
    let parts = endpoint.uri();
    if parts.host().is_none_or(str::is_empty) || parts.port_u16().is_none_or(|port| port == 0) {
        return Err(refused());
    }
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let (security, servers) = (Security::default(), ProcessKinds::NONE);
    Ok(Endpoint { endpoint, is_https, security, servers })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tonic::service::Routes;

    #[tokio::test]
    async fn silent_connections_do_not_delay_shutdown() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let server = server_builder().add_routes(Routes::default());
        let server = tokio::spawn(serve(server, listener, stop.clone()));
        let mut silent = TcpStream::connect(address).await.unwrap();
        // Connections are accepted in order: when this one is served, the other one was accepted as well.
        let speaking = endpoint(&address.to_string()).unwrap().connect().await.unwrap();
        // The HTTP/2 settings of the server. Now it waits for the preface.
        assert!(silent.read(&mut [0; 64]).await.unwrap() > 0);
        stop.cancel();
        server.await.unwrap().unwrap();
        drop((silent, speaking));
    }

    /// Sends a request for an unknown method and returns the type of the first frame of the response.
    async fn answered(address: std::net::SocketAddr, authority: Option<&[u8]>) -> u8 {
        // Header fields without table updates: POST, http, /x/Y.
        let mut block = vec![0x83, 0x86, 0x04, 4];
        block.extend_from_slice(b"/x/Y");
        if let Some(authority) = authority {
            block.extend_from_slice(&[0x01, u8::try_from(authority.len()).unwrap()]);
            block.extend_from_slice(authority);
        }
        let length = u8::try_from(block.len()).unwrap();
        // A HEADERS frame that ends the stream.
        let head = [0, 0, length, 1, 0x5, 0, 0, 0, 1];
        let mut client = TcpStream::connect(address).await.unwrap();
        let opening = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &[0, 0, 0, 4, 0, 0, 0, 0, 0]];
        client.write_all(&[&opening.concat()[..], &head, &block].concat()).await.unwrap();
        loop {
            let mut head = [0; 9];
            client.read_exact(&mut head).await.unwrap();
            let length = usize::from(head[1]) << 8 | usize::from(head[2]);
            client.read_exact(&mut vec![0; length]).await.unwrap();
            if head[8] == 1 {
                return head[3];
            }
        }
    }

    #[tokio::test]
    async fn applications_may_send_any_authority() {
        const HEADERS: u8 = 1;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let server = application_server_builder().add_routes(Routes::default());
        let (clients, plain) = (ClientKind::Applications, Security::default());
        let server = tokio::spawn(serve_clients(server, listener, clients, plain, stop.clone()));
        for authority in [
            None,
            Some(&b"gateway.example:8081"[..]),
            Some(b"10.0.0.1:8081,10.0.0.2:8081"),
            Some(b"[::1]:8081,[::1]:8082"),
            Some(b"%2Frun%2Frangedb.sock"),
            Some(b"my cluster"),
        ] {
            assert_eq!(answered(address, authority).await, HEADERS, "{authority:?}");
        }
        stop.cancel();
        server.await.unwrap().unwrap();
    }

    #[test]
    fn host_and_port_make_an_endpoint() {
        for address in ["127.0.0.1:8081", "node-1.example:1", "http://h:2", "[::1]:8081"] {
            let Endpoint { endpoint, .. } = endpoint(address).unwrap();
            assert_eq!(endpoint.get_connect_timeout(), Some(CONNECT_TIMEOUT), "{address}");
        }
    }

    #[test]
    fn unusable_addresses_are_refused() {
        for address in ["", "8081", "host", "host:0", "host:99999", "a b:1", ":8081"] {
            assert!(endpoint(address).is_err(), "{address}");
        }
    }
}
