//! An accepted connection with time limits for clients that do not send or receive.
//!
//! An HTTP/2 client begins with a preface of 24 bytes. Some connections never send one: those that load balancers open
//! in advance, and those of clients that cancelled a call while connecting. Such a connection is closed after some
//! seconds, earlier if its slot is needed, and immediately when the server stops, because HTTP/2 has no way to close it
//! gracefully. A connection is also closed if its client does not receive any of the bytes that are sent to it, because
//! unsent data stays in memory.
//!
//! A socket that is closed with unread data resets its connection. An HTTP client that sends its whole request before it
//! reads then reports a broken pipe, and never sees why the request was refused. So a connection may linger: it discards
//! a limited amount of data after the last response (RFC 9112, section 9.6).

use crate::authority::AuthorityRewriter;
use crate::connections::{COUNTS, ConnectionSlot};
use crate::turn::ReadQuota;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// A client must send the preface within this time after connecting.
pub const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// A client must receive some of the sent bytes within this time.
pub const SEND_TIMEOUT: Duration = Duration::from_secs(15);
/// A connection that lingers is closed after this time, or after a pause of the client.
pub const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
pub const LINGER_PAUSE_MAX: Duration = Duration::from_secs(2);
const DISCARD_BUFFER_BYTES: usize = 16 << 10;

/// An accepted connection.
#[derive(Debug)]
pub struct Connection<T> {
    io: T,
    slot: ConnectionSlot,
    /// Resolves when the slot is needed, or the server stops.
    end: Pin<Box<WaitForCancellationFutureOwned>>,
    /// `None` after the client has sent the preface.
    preface_wait: Option<PrefaceWait>,
    /// The timer of a write that waits for the client.
    stall: Option<Pin<Box<Sleep>>>,
    authority_rewriter: Option<AuthorityRewriter>,
    turn: Option<Arc<ReadQuota>>,
    /// The stop of a server whose connections linger. A server that stops does not wait for its clients.
    lingers_until: Option<CancellationToken>,
    /// After the end of the sending side: when to close at the latest, and the timer of the present pause.
    closing: Option<(Instant, Pin<Box<Sleep>>)>,
}

#[derive(Debug)]
struct PrefaceWait {
    /// Bytes of the preface that have not arrived yet.
    missing: usize,
    timeout: Pin<Box<Sleep>>,
}

impl<T> Connection<T> {
    /// A connection whose client must first send `opening_bytes`. Afterwards only the client or the shutdown of the
    /// server closes it, unless its slot stays evictable.
    pub fn new(io: T, slot: ConnectionSlot, opening_bytes: usize) -> Self {
        let preface_wait =
            PrefaceWait { missing: opening_bytes, timeout: Box::pin(sleep(PREFACE_TIMEOUT)) };
        let end = Box::pin(slot.ended());
        Self {
            io,
            slot,
            end,
            preface_wait: Some(preface_wait),
            stall: None,
            authority_rewriter: None,
            turn: None,
            lingers_until: None,
            closing: None,
        }
    }

    /// The shutdown ends the sending side, and then discards what arrives until the client closes too, or until `stop`.
    pub fn with_lingering(self, stop: CancellationToken) -> Self {
        Self { lingers_until: Some(stop), ..self }
    }

    /// Accepts requests with any `:authority`: see [`AuthorityRewriter`].
    pub fn with_any_authority(mut self) -> Self {
        self.authority_rewriter = Some(AuthorityRewriter::default());
        self
    }

    /// Like [`Self::with_any_authority`], and reads only as many calls at a time as `turn` allows.
    pub(crate) fn with_turn(self, turn: Arc<ReadQuota>) -> Self {
        Self { turn: Some(turn), ..self.with_any_authority() }
    }

    /// Ready if the connection must be closed. Called when no data is available.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(preface_wait) = &mut self.preface_wait else {
            return if self.slot.stays_evictable() {
                self.end.as_mut().poll(cx)
            } else {
                Poll::Pending
            };
        };
        if preface_wait.timeout.as_mut().poll(cx).is_ready() {
            COUNTS.count_ended();
            return Poll::Ready(());
        }
        self.end.as_mut().poll(cx)
    }

    fn count_received(&mut self, bytes: usize) {
        let Some(preface_wait) = &mut self.preface_wait else { return };
        preface_wait.missing = preface_wait.missing.saturating_sub(bytes);
        if preface_wait.missing == 0 {
            self.preface_wait = None;
            self.slot.set_established();
        }
    }

    /// Fails a write that has waited too long for the client.
    fn limit_write_time<R>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<R>>,
    ) -> Poll<io::Result<R>> {
        if written.is_ready() {
            self.stall = None;
            return written;
        }
        let stall = self.stall.get_or_insert_with(|| Box::pin(sleep(SEND_TIMEOUT)));
        if stall.as_mut().poll(cx).is_ready() {
            COUNTS.count_ended();
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Poll::Pending
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Connection<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if let Some(turn) = &this.turn {
            ready!(turn.poll_proceed(cx));
        }
        let before = into.filled().len();
        let read = match &mut this.authority_rewriter {
            Some(authority_rewriter) => {
                authority_rewriter.poll_read(Pin::new(&mut this.io), cx, into)
            }
            None => Pin::new(&mut this.io).poll_read(cx, into),
        };
        if read.is_pending() {
            // An empty read marks the end of the connection.
            return this.poll_end(cx).map(Ok);
        }
        if let (Some(turn), Some(rewriter)) = (&this.turn, &mut this.authority_rewriter) {
            turn.count_received(rewriter.take_calls());
        }
        this.count_received(into.filled().len() - before);
        read
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Connection<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.limit_write_time(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, parts);
        self.limit_write_time(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // With TLS, bytes that were written may still wait in a buffer.
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        self.limit_write_time(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.closing.is_none() {
            let shut_down = Pin::new(&mut self.io).poll_shutdown(cx);
            ready!(self.limit_write_time(cx, shut_down))?;
        }
        let Some(stop) = self.lingers_until.clone() else { return Poll::Ready(Ok(())) };
        let begin = || (Instant::now() + LINGER_TIMEOUT, Box::pin(sleep(LINGER_PAUSE_MAX)));
        let (end, mut pause) = self.closing.take().unwrap_or_else(begin);
        let (mut buffer, mut closed) = ([0; DISCARD_BUFFER_BYTES], Poll::Ready(()));
        while !stop.is_cancelled() && Instant::now() < end {
            let mut discarded = ReadBuf::new(&mut buffer);
            match self.as_mut().poll_read(cx, &mut discarded) {
                Poll::Ready(Ok(())) if !discarded.filled().is_empty() => {
                    pause.as_mut().reset(Instant::now() + LINGER_PAUSE_MAX);
                }
                // The client has closed or reset the connection.
                Poll::Ready(_) => break,
                Poll::Pending => {
                    closed = pause.as_mut().poll(cx);
                    break;
                }
            }
        }
        self.closing = Some((end, pause));
        closed.map(Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PREFACE_BYTES;
    use crate::connections::{ConnectionLimiter, Evictable};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    fn connection<T>(io: T, stop: &CancellationToken) -> (ConnectionLimiter, Connection<T>) {
        let connections = ConnectionLimiter::new(0, Evictable::Unestablished);
        let slot = connections.admit(stop).unwrap();
        (connections, Connection::new(io, slot, PREFACE_BYTES))
    }

    #[tokio::test]
    async fn without_the_complete_preface_a_connection_is_closed_on_stop_or_eviction() {
        for (sent, replaced) in [(0, false), (1, true), (PREFACE_BYTES - 1, false)] {
            let (mut client, server) = duplex(64);
            let stop = CancellationToken::new();
            let (connections, mut server) = connection(server, &stop);
            client.write_all(&vec![7; sent]).await.unwrap();
            let reading = tokio::spawn(async move {
                let mut read = Vec::new();
                server.read_to_end(&mut read).await.map(|_| read.len())
            });
            tokio::task::yield_now().await;
            assert!(!reading.is_finished());
            if replaced {
                connections.evict_oldest();
            } else {
                stop.cancel();
            }
            assert_eq!(reading.await.unwrap().unwrap(), sent);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_clients_are_disconnected() {
        let (_client, server) = duplex(64);
        let stop = CancellationToken::new();
        let (_connections, mut server) = connection(server, &stop);
        let began = Instant::now();
        assert_eq!(server.read(&mut [0; 64]).await.unwrap(), 0);
        assert_eq!(began.elapsed().as_secs(), PREFACE_TIMEOUT.as_secs());
        let began = Instant::now();
        let error = server.write_all(&[0; 100]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed().as_secs(), SEND_TIMEOUT.as_secs());
    }

    #[tokio::test]
    async fn after_the_preface_a_connection_outlives_the_stop_signal() {
        let (mut client, server) = duplex(64);
        let stop = CancellationToken::new();
        let (connections, mut server) = connection(server, &stop);
        // The preface may arrive in parts. Data that has arrived when the server stops is still read.
        client.write_all(&[7; 5]).await.unwrap();
        assert_eq!(server.read(&mut [0; 64]).await.unwrap(), 5);
        client.write_all(&[7; PREFACE_BYTES - 5]).await.unwrap();
        stop.cancel();
        assert_eq!(server.read(&mut [0; 64]).await.unwrap(), PREFACE_BYTES - 5);
        connections.evict_oldest();
        let reading = tokio::spawn(async move { server.read(&mut [0; 64]).await });
        tokio::task::yield_now().await;
        assert!(!reading.is_finished());
        client.write_all(b"more").await.unwrap();
        assert_eq!(reading.await.unwrap().unwrap(), 4);
    }
}
