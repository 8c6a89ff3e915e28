//! Listening sockets and connections: TCP on a real machine, or what a [`Host`](crate::Host) supplies.

use futures::future::BoxFuture;
use socket2::{SockRef, TcpKeepalive};
use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

/// The kernel probes a connection that has been silent for this long.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(30);
/// See [`ByteStream::limit_unsent`].
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// The listening socket of a simulated host.
pub trait Incoming: Debug + Send + Sync {
    fn accept(&self) -> BoxFuture<'_, io::Result<Socket>>;
}

#[derive(Debug)]
pub enum Listener {
    Tcp(TcpListener),
    Simulated { incoming: Arc<dyn Incoming>, address: SocketAddr },
}

impl Listener {
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Simulated { address, .. } => Ok(*address),
        }
    }

    /// Waits for the next connection. Cancelling the wait loses none.
    pub async fn accept(&self) -> io::Result<Socket> {
        let (stream, _) = match self {
            Self::Tcp(listener) => listener.accept().await?,
            Self::Simulated { incoming, .. } => return incoming.accept().await,
        };
        // The connection also works without these options.
        let _ = stream.set_nodelay(true);
        let _ = SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE));
        Ok(Box::new(stream))
    }

    /// Another handle of the same socket. The port stays open until both are dropped.
    pub fn try_clone(&self) -> io::Result<Self> {
        match self {
            Self::Tcp(listener) => {
                TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into()).map(Self::Tcp)
            }
            Self::Simulated { incoming, address } => {
                Ok(Self::Simulated { incoming: Arc::clone(incoming), address: *address })
            }
        }
    }
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

pub type Socket = Box<dyn ByteStream>;

/// A connection over TCP, or that of a simulated host.
pub trait ByteStream: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin {
    fn peer_addr(&self) -> io::Result<SocketAddr>;

    /// Keeps the kernel's queue of unsent bytes short, for a link that may be slow. Otherwise a ping waits behind
    /// megabytes, and writes pause for so long that the receiver seems to have stalled. Bytes in flight are not limited.
    fn limit_unsent(&self) {}
}

impl ByteStream for TcpStream {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Self::peer_addr(self)
    }

    #[cfg(target_os = "linux")]
    fn limit_unsent(&self) {
        // The connection also works without this option.
        let _ = SockRef::from(self).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    }
}
