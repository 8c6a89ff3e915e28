//! A connection that combines the data of all tasks that are ready into one write.
//!
//! With HTTP/2 each response wakes the task that owns the connection, and Tokio runs a task that was just woken before
//! tasks that have waited longer. A hundred responses that are ready at the same time would therefore be written one by
//! one, each with its own system call, and each would wake the receiver. A [`Corked`] connection yields once before it
//! flushes, which moves its task to the end of the run queue. When it runs again, the other tasks have added their
//! data. No timer is involved: if no other task is ready, it runs again immediately. The name refers to the `TCP_CORK`
//! option of Linux.
//!
//! The HTTP/2 library also flushes after each frame of 256 bytes or more, which it writes in two parts, before it takes
//! the next one. A yield there would let a connection send two such frames for each pass through the run queue, and the
//! fewer the busier its process is. So the flush after a write in two parts is skipped. Invariant: the task is then
//! woken, and its owner flushes whenever it is polled, as hyper does with HTTP/1 and HTTP/2.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// Maximum number of buffered bytes; more are written immediately. The HTTP/2 library buffers the same amount.
const BYTES_MAX: usize = 16 << 10;

/// A connection with delayed flushes.
#[derive(Debug)]
pub struct Corked<T> {
    io: BufWriter<T>,
    /// True from the first flush request until the flush is complete.
    has_yielded: bool,
    /// True from a write in two parts until the next flush request.
    skips_flush: bool,
}

impl<T: AsyncWrite> Corked<T> {
    pub fn new(io: T) -> Self {
        Self { io: BufWriter::with_capacity(BYTES_MAX, io), has_yielded: false, skips_flush: false }
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Corked<T> {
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
        // A chunk of HTTP/1 has three parts, and no second flush follows it.
        self.skips_flush = parts.len() == 2;
        Pin::new(&mut self.io).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let has_data = !self.io.buffer().is_empty();
        if std::mem::take(&mut self.skips_flush) && has_data {
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        if !self.has_yielded && has_data {
            self.has_yielded = true;
            // Waking itself moves a task to the end of the run queue.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.has_yielded = false;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for Corked<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(self.io.get_mut()).poll_read(cx, into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::sync::{Arc, Mutex};
    use std::task::Waker;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    /// Records each write separately and accepts at most `most` bytes at a time.
    #[derive(Clone, Debug)]
    struct Writes {
        all: Arc<Mutex<Vec<Vec<u8>>>>,
        most: usize,
    }

    impl Writes {
        fn new(most: usize) -> Self {
            Self { all: Arc::default(), most }
        }

        fn lengths(&self) -> Vec<usize> {
            self.all.lock().unwrap().iter().map(Vec::len).collect()
        }
    }

    impl AsyncWrite for Writes {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            let taken = bytes.len().min(self.most);
            if taken == 0 {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            self.all.lock().unwrap().push(bytes[..taken].to_vec());
            Poll::Ready(Ok(taken))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// Like the HTTP/2 library: callers send their data to the task that owns the connection, and wake it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn data_of_concurrent_callers_is_written_together() {
        let writes = Writes::new(usize::MAX);
        let mut corked = Corked::new(writes.clone());
        let (sender, mut bytes) = tokio::sync::mpsc::channel::<[u8; 3]>(16);
        let owner = tokio::spawn(poll_fn(move |cx| {
            loop {
                match bytes.poll_recv(cx) {
                    Poll::Ready(Some(bytes)) => {
                        let written = Pin::new(&mut corked).poll_write(cx, &bytes);
                        assert!(matches!(written, Poll::Ready(Ok(3))));
                    }
                    Poll::Ready(None) => return Pin::new(&mut corked).poll_flush(cx),
                    Poll::Pending => {
                        ready!(Pin::new(&mut corked).poll_flush(cx))?;
                        return Poll::Pending;
                    }
                }
            }
        }));
        // Spawned from the only worker thread, so that none of the tasks runs before all of them exist.
        tokio::spawn(async move {
            for _ in 0..10 {
                let sender = sender.clone();
                tokio::spawn(async move { sender.send(*b"abc").await.unwrap() });
            }
        });
        owner.await.unwrap().unwrap();
        assert_eq!(writes.lengths(), [30]);
    }

    #[tokio::test]
    async fn long_frames_of_http2_are_written_together_after_one_yield() {
        let (writes, (silent, _peer)) = (Writes::new(usize::MAX), tokio::io::duplex(1));
        let corked = Corked::new(tokio::io::join(silent, writes.clone()));
        let (client, mut connection) = h2::client::handshake(corked).await.unwrap();
        let send = |_| {
            let request = hyper::Request::post("http://server/").body(()).unwrap();
            let (response, mut body) = client.clone().send_request(request, false).unwrap();
            body.send_data(vec![7; 500].into(), true).unwrap();
            response
        };
        let _responses: Vec<_> = (0..20).map(send).collect();
        let mut cx = Context::from_waker(Waker::noop());
        for _ in 0..2 {
            assert!(Pin::new(&mut connection).poll(&mut cx).is_pending());
        }
        let lengths = writes.lengths();
        assert!(matches!(lengths[..], [length] if length > 20 * 500), "{lengths:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_of_http1_is_sent_although_its_flush_is_skipped() {
        let (mut client, server) = tokio::io::duplex(BYTES_MAX);
        let answer = |_| async { io::Result::Ok(hyper::Response::new("the end".to_owned())) };
        let io = hyper_util::rt::TokioIo::new(Corked::new(server));
        let builder = hyper::server::conn::http1::Builder::new();
        tokio::spawn(builder.serve_connection(io, hyper::service::service_fn(answer)));
        for _ in 0..3 {
            client.write_all(b"GET / HTTP/1.1\r\nhost: server\r\n\r\n").await.unwrap();
            let mut response = Vec::with_capacity(BYTES_MAX);
            let read = client.read_buf(&mut response);
            tokio::time::timeout(crate::CONNECT_TIMEOUT, read).await.unwrap().unwrap();
            assert!(response.ends_with(b"the end"));
        }
    }

    #[tokio::test]
    async fn flushed_data_is_written_completely_and_in_order() {
        let writes = Writes::new(1000);
        let mut corked = Corked::new(writes.clone());
        let bytes: Vec<u8> = (0..100_000_u32).map(|at| (at % 251) as u8).collect();
        for part in bytes[..90_000].chunks(777) {
            corked.write_all(part).await.unwrap();
        }
        corked.flush().await.unwrap();
        assert_eq!(writes.all.lock().unwrap().concat(), bytes[..90_000]);
        corked.write_all(&bytes[90_000..]).await.unwrap();
        corked.shutdown().await.unwrap();
        assert_eq!(writes.all.lock().unwrap().concat(), bytes);
    }

    #[tokio::test]
    async fn each_flush_yields_once() {
        let writes = Writes::new(usize::MAX);
        let mut corked = Corked::new(writes.clone());
        for turn in 1..4 {
            corked.write_all(b"abc").await.unwrap();
            let mut polls = 0;
            poll_fn(|cx| {
                polls += 1;
                Pin::new(&mut corked).poll_flush(cx)
            })
            .await
            .unwrap();
            assert_eq!((polls, writes.lengths()), (2, vec![3; turn]));
        }
    }

    #[tokio::test]
    async fn flush_returns_write_errors() {
        let mut corked = Corked::new(Writes::new(0));
        corked.write_all(b"abc").await.unwrap();
        assert_eq!(corked.flush().await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
