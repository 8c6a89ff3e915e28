//! Listening sockets and connections: TCP on a real machine, or what a [`Host`](crate::Host) supplies.

use futures::future::BoxFuture;
use socket2::{SockRef, TcpKeepalive};
use std::fmt::Debug;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};

/// The kernel probes a connection that has been silent for this long.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(30);
/// See [`Socket::limit_unsent`].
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
        Ok(Socket::Tcp(stream))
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

/// The connection of a simulated host.
pub trait ByteStream: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin> ByteStream for T {}

#[derive(Debug)]
pub enum Socket {
    Tcp(TcpStream),
    Simulated { stream: Box<dyn ByteStream>, peer: SocketAddr },
}

impl Socket {
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(stream) => stream.peer_addr(),
            Self::Simulated { peer, .. } => Ok(*peer),
        }
    }

    /// Keeps the kernel's queue of unsent bytes short, for a link that may be slow. Otherwise a ping waits behind
    /// megabytes, and writes pause for so long that the receiver seems to have stalled. Bytes in flight are not limited.
    pub fn limit_unsent(&self) {
        #[cfg(target_os = "linux")]
        if let Self::Tcp(stream) = self {
            // The connection also works without this option.
            let _ = SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        }
    }

    fn stream(self: Pin<&mut Self>) -> Pin<&mut dyn ByteStream> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream),
            Self::Simulated { stream, .. } => Pin::new(stream.as_mut()),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(cx, into)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Tcp(stream) => stream.is_write_vectored(),
            Self::Simulated { stream, .. } => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(cx)
    }
}
