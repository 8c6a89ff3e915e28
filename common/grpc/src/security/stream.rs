//! A connection, plain or encrypted, with what is known about the other end.
//!
//! Owns: reading and writing. Must not know: how the connection was made.

use super::identity::ConnectionInfo;
use std::fmt;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
#[cfg(feature = "server")]
use tonic::transport::server::Connected;

/// Resolves when a connection must end.
pub(crate) type EndSignal = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A connection over TCP, with or without TLS.
pub struct Stream {
    io: Io,
    info: ConnectionInfo,
    /// `None` if the connection may last for ever.
    end: Option<EndSignal>,
    has_ended: bool,
}

enum Io {
    Plain(TcpStream),
    Encrypted(Box<TlsStream<TcpStream>>),
}

impl Stream {
    pub(crate) fn plain(io: TcpStream) -> Self {
        let info = ConnectionInfo { address: io.peer_addr().ok(), peer: None };
        Self { io: Io::Plain(io), info, end: None, has_ended: false }
    }

    pub(crate) fn encrypted(
        io: TlsStream<TcpStream>,
        info: ConnectionInfo,
        end: Option<EndSignal>,
    ) -> Self {
        Self { io: Io::Encrypted(Box::new(io)), info, end, has_ended: false }
    }

    /// The other end of the connection.
    #[must_use]
    pub const fn info(&self) -> &ConnectionInfo {
        &self.info
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Stream").field(&self.info).finish()
    }
}

#[cfg(feature = "server")]
impl Connected for Stream {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        self.info.clone()
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let read = match &mut this.io {
            Io::Plain(io) => Pin::new(io).poll_read(cx, into),
            Io::Encrypted(io) => Pin::new(io).poll_read(cx, into),
        };
        if read.is_pending()
            && let Some(end) = &mut this.end
            && (this.has_ended || end.as_mut().poll(cx).is_ready())
        {
            this.has_ended = true;
            // An empty read marks the end of the connection.
            return Poll::Ready(Ok(()));
        }
        read
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.io {
            Io::Plain(io) => Pin::new(io).poll_write(cx, bytes),
            Io::Encrypted(io) => Pin::new(io).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.io {
            Io::Plain(io) => Pin::new(io).poll_write_vectored(cx, parts),
            Io::Encrypted(io) => Pin::new(io).poll_write_vectored(cx, parts),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.io {
            Io::Plain(io) => io.is_write_vectored(),
            Io::Encrypted(io) => io.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.io {
            Io::Plain(io) => Pin::new(io).poll_flush(cx),
            Io::Encrypted(io) => Pin::new(io).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.io {
            Io::Plain(io) => Pin::new(io).poll_shutdown(cx),
            Io::Encrypted(io) => Pin::new(io).poll_shutdown(cx),
        }
    }
}
