//! Closes a connection in stages (RFC 9112, section 9.6).
//!
//! A socket that is closed with unread data resets its connection. A client that sends its whole request before it reads
//! then reports a broken pipe, and never sees why the request was refused.
//!
//! So the server receives and discards a limited amount of data after the last response.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::CancellationToken;

/// The connection is closed after this time, or after a pause of the client.
pub const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
pub const LINGER_PAUSE_MAX: Duration = Duration::from_secs(2);
const BUFFER_BYTES: usize = 16 << 10;

/// A connection whose shutdown ends the sending side, and then discards what arrives until the client closes, too.
pub(super) struct Lingering<T> {
    io: T,
    /// A server that stops does not wait for its clients.
    stop: CancellationToken,
    /// After the end of the sending side: when to close at the latest, and the timer of the present pause.
    closing: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl<T> Lingering<T> {
    pub(super) const fn new(io: T, stop: CancellationToken) -> Self {
        Self { io, stop, closing: None }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Lingering<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, into)
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Lingering<T> {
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
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { io, stop, closing } = self.get_mut();
        if closing.is_none() {
            ready!(Pin::new(&mut *io).poll_shutdown(cx))?;
        }
        let (end, pause) = closing.get_or_insert_with(|| {
            (Instant::now() + LINGER_TIMEOUT, Box::pin(sleep(LINGER_PAUSE_MAX)))
        });
        let mut buffer = [0; BUFFER_BYTES];
        while !stop.is_cancelled() && Instant::now() < *end {
            let mut discarded = ReadBuf::new(&mut buffer);
            match Pin::new(&mut *io).poll_read(cx, &mut discarded) {
                Poll::Pending => return pause.as_mut().poll(cx).map(Ok),
                Poll::Ready(Ok(())) if !discarded.filled().is_empty() => {
                    pause.as_mut().reset(Instant::now() + LINGER_PAUSE_MAX);
                }
                // The client has closed or reset the connection.
                Poll::Ready(_) => break,
            }
        }
        Poll::Ready(Ok(()))
    }
}
