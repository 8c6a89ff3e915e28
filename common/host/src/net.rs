//! Listening and connecting.

use crate::host::current;
pub use crate::names::{addresses_of, look_up};
use crate::socket::KEEPALIVE;
pub use crate::socket::{ByteStream, Incoming, Listener, Socket};
use futures::future::BoxFuture;
use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::TcpListener;
use tower::{BoxError, Service, ServiceExt as _};

/// While an address of a name is silent, the next one is tried after this time, as RFC 8305 recommends.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// Listens on `HOST:PORT`; port 0 selects a free port. A text that names no address gives `InvalidInput`.
pub fn listen(address: &str) -> io::Result<Listener> {
    if let Some(host) = current() {
        return host.listen(address);
    }
    // A blocking name lookup is acceptable here: it happens once, before the process serves requests.
    let found = address.to_socket_addrs().map_err(|it| io::Error::new(ErrorKind::InvalidInput, it));
    // The standard library sets SO_REUSEADDR, so a restarted process can bind an address in TIME_WAIT.
    let listener = std::net::TcpListener::bind(found?.as_slice())?;
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener).map(Listener::Tcp)
}

/// Connects to the host and port of a URI, such as `http://node:8082`. Of the [addresses](addresses_of) of a name, the
/// first one that accepts is used.
pub async fn connect(uri: Uri) -> Result<Socket, BoxError> {
    if let Some(host) = current() {
        return Ok(host.connect(uri.authority().map_or("", |it| it.as_str())).await?);
    }
    let mut tcp = HttpConnector::new_with_resolver(NameResolver);
    tcp.set_connection_attempt_delay(Some(NEXT_ADDRESS_DELAY));
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_keepalive(Some(KEEPALIVE));
    Ok(Box::new(tcp.oneshot(uri).await?.into_inner()))
}

#[derive(Clone)]
struct NameResolver;

impl Service<Name> for NameResolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let found = addresses_of(name.as_str());
        Box::pin(async move { found.await.map(Vec::into_iter) })
    }
}
