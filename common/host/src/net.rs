//! Listening and connecting.

use crate::host::current;
use crate::socket::KEEPALIVE;
pub use crate::socket::{ByteStream, Incoming, Listener, Socket};
use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use std::io::{self, ErrorKind};
use std::net::ToSocketAddrs as _;
use tokio::net::TcpListener;
use tower::{BoxError, ServiceExt as _};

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

/// Connects to the host and port of a URI, such as `http://node:8082`. Every address of the name is tried.
pub async fn connect(uri: Uri) -> Result<Socket, BoxError> {
    if let Some(host) = current() {
        return Ok(host.connect(uri.authority().map_or("", |it| it.as_str())).await?);
    }
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_keepalive(Some(KEEPALIVE));
    Ok(Box::new(tcp.oneshot(uri).await?.into_inner()))
}
