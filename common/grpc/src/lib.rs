//! gRPC transport between the processes of a cluster, and between clients and gateways.
//!
//! It covers connecting, TLS, keepalive, flow control, limits and timeouts.
//!
//! Accepting connections needs the feature `server`, which clients leave out.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]
#![cfg_attr(
    not(feature = "server"),
    expect(dead_code, reason = "both ends load their certificates alike")
)]

#[cfg(feature = "server")]
mod accept;
#[cfg(feature = "server")]
mod authority;
#[cfg(feature = "server")]
mod connection;
#[cfg(feature = "server")]
pub mod connections;
mod connector;
mod corked;
mod peer;
mod security;
#[cfg(feature = "server")]
mod server;
#[cfg(feature = "server")]
mod services;
pub mod text_file;
#[cfg(feature = "server")]
mod turn;

#[cfg(feature = "server")]
pub use accept::{AcceptedConnection, serve_connections};
#[cfg(feature = "server")]
pub use connection::{Connection, LINGER_PAUSE_MAX, LINGER_TIMEOUT};
use connector::connector;
use futures::future::BoxFuture;
pub use peer::PeerChannel;
pub use security::{
    CertificateError, CertificateExpiry, CommonName, ConnectionInfo, PeerIdentity, Port, PortFiles,
    ProcessKind, ProcessKinds, SUPPORTED_KEYS, Security, Stream, USED_LATELY, unsupported_key_kind,
};
#[cfg(feature = "server")]
pub use server::{serve, serve_port};
#[cfg(feature = "server")]
pub use services::{AnyService, PortService, add_services, parse_timeout};
use std::time::Duration;
use tonic::codegen::http::uri::Scheme;
use tonic::transport::{Channel, Error, Uri};

/// Maximum time for connecting, so that an unreachable machine does not block a caller.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait for the first lookup of a name, where a caller has no limit of its own. It allows for two silent name
/// servers.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// An HTTP/2 ping is sent after this time without traffic …
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// … and the connection is closed if no response arrives within this time.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// An application has this long to answer a server's ping, which may wait behind an answer in the buffers of a slow link
/// or of a proxy. One that stops receiving is disconnected sooner.
pub const APPLICATION_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection that may lead to the wrong process is kept this long, which limits the rate of handshakes.
const CONNECTION_AGE_MIN: Duration = Duration::from_secs(1);
/// The size of the preface with which a client begins (RFC 9113, section 3.4).
const PREFACE_BYTES: usize = 24;
/// Flow-control window of one stream. Streams carry many requests in each message, and the window must not limit their
/// throughput.
pub const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// Flow-control window of one connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// Maximum size of a message. A value may have 8 MiB, a Raft entry 16 MiB and a batch 64 MiB.
pub const MESSAGE_BYTES_MAX: usize = 80 << 20;

/// A text that is not the address of a gRPC server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an address; write HOST:PORT, for example 127.0.0.1:8081")]
pub struct InvalidAddress(pub String);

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

    /// Connects now. [`CONNECT_TIMEOUT`] begins after the first lookup of the name.
    pub async fn connect(&self) -> Result<Channel, Error> {
        let host = self.endpoint.uri().host().unwrap_or_default();
        rangedb_host::net::look_up(host, LOOKUP_TIMEOUT).await;
        let connector = connector(self.security.clone(), self.servers, self.is_https);
        self.endpoint.connect_with_connector(connector).await
    }

    /// Connects at the first use, and again after the connection has failed. A channel that is kept for another process
    /// of the cluster must be a [`PeerChannel`].
    ///
    /// Calls fail while the first lookup of the name is slow. A caller that does not repeat them awaits [`look_up`].
    pub fn connect_lazy(&self) -> Channel {
        let connector = connector(self.security.clone(), self.servers, self.is_https);
        self.endpoint.connect_with_connector_lazy(connector)
    }
}

/// Parses the address of a server: `HOST:PORT`, `http://…` or `https://…`.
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
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let (security, servers) = (Security::default(), ProcessKinds::NONE);
    Ok(Endpoint { endpoint, is_https, security, servers })
}

/// Begins the first lookup of the name in an address at once, as [`rangedb_host::net::look_up`] does.
pub fn look_up(address: &str, limit: Duration) -> BoxFuture<'static, ()> {
    let parsed = endpoint(address).ok();
    let host = parsed.as_ref().and_then(|it| it.endpoint.uri().host());
    rangedb_host::net::look_up(host.unwrap_or_default(), limit)
}

/// A lazy channel to a server that is not RangeDB. The endpoint has its own TLS and timeouts, and its calls wait for the
/// first lookup of the name.
pub fn foreign_channel(endpoint: &tonic::transport::Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(connector::plain_connector())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_and_port_make_an_endpoint() {
        for address in ["127.0.0.1:8081", "node-1.example:1", "http://h:2", "[::1]:8081"] {
            assert!(endpoint(address).is_ok(), "{address}");
        }
    }

    #[tokio::test]
    async fn a_silent_server_gives_an_error_of_connecting() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap();
        let address = listener.local_addr().unwrap();
        // This fills the listener's queue, so the kernel ignores further connections.
        let _queued = tokio::net::TcpStream::connect(address).await.unwrap();
        let error = endpoint(&address.to_string()).unwrap().connect().await.unwrap_err();
        let mut causes = std::iter::successors(std::error::Error::source(&error), |it| it.source());
        assert!(causes.any(<dyn std::error::Error>::is::<tonic::ConnectError>), "{error:?}");
    }

    #[test]
    fn unusable_addresses_are_refused() {
        for address in ["", "8081", "host", "host:0", "host:99999", "a b:1", ":8081"] {
            assert!(endpoint(address).is_err(), "{address}");
        }
    }
}
