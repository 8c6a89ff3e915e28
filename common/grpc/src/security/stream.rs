//! A connection, plain or encrypted, that ends when its certificate is no longer accepted.

use futures::future::{FutureExt as _, MaybeDone, maybe_done};
use rangedb_host::net::Socket;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

/// Resolves when a connection must end.
pub(crate) type EndSignal = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A connection over TCP, with or without TLS.
pub struct Stream {
    io: Either<Socket, Box<TlsStream<Socket>>>,
    /// `None` if the connection may last for ever.
    end: Option<MaybeDone<EndSignal>>,
}

impl Stream {
    pub(crate) fn plain(io: Socket) -> Self {
        Self { io: Either::Left(io), end: None }
    }

    pub(crate) fn encrypted(io: TlsStream<Socket>, end: Option<EndSignal>) -> Self {
        Self { io: Either::Right(Box::new(io)), end: end.map(maybe_done) }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.io).poll_read(cx, into);
        if read.is_pending() && self.end.as_mut().is_some_and(|end| end.poll_unpin(cx).is_ready()) {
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
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
