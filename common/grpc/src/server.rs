//! The server of every gRPC port: connections whose calls go to one function. tonic's own server puts about ten layers
//! before a service, which each call would pass.

use crate::accept::{AcceptedConnection, serve_connections};
use crate::connections::{ConnectionLimiter, Evictable};
use crate::corked::Corked;
use crate::peer::early_status;
use crate::turn::ReadQuota;
use crate::{
    APPLICATION_KEEPALIVE_TIMEOUT, CONNECTION_AGE_MIN, CONNECTION_WINDOW_BYTES, KEEPALIVE_INTERVAL,
    KEEPALIVE_TIMEOUT, Port, PortService, STREAM_WINDOW_BYTES, Security,
};
use futures::future::{BoxFuture, FutureExt as _};
use hyper::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use rangedb_host::boxed;
use rangedb_host::net::Listener;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::service::{AxumBody as Body, Routes};

/// An HTTP/1 connection is closed if the head of its next request has not arrived within this time.
const HEAD_TIMEOUT: Duration = Duration::from_secs(90);
const HEAD_BYTES_MAX: usize = 64 << 10;
/// Maximum number of concurrent streams (calls) on a connection of a server. Further calls wait in the client.
const SERVER_STREAMS_MAX: u32 = 4096;
/// An application's connection may have this many streams beyond [`PortService::calls_max`].
const APPLICATION_SPARE_STREAMS: u32 = 1024;
/// Flow-control windows for applications. The server buffers data that it has not read yet, and there may be thousands
/// of applications.
const APPLICATION_STREAM_WINDOW_BYTES: u32 = 1 << 20;
const APPLICATION_CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// The largest HTTP/2 frame that a server of the cluster may send. Each frame takes a system call of its sender.
const SERVER_FRAME_BYTES_MAX: u32 = 256 << 10;

/// [`serve_port`] for the processes of the cluster, over plain TCP.
pub async fn serve(routes: Routes, listener: impl Into<Listener>, stop: CancellationToken) {
    serve_port(Arc::new(routes), listener.into(), Port::Internal, Security::default(), stop).await;
}

/// Serves until `stop` is cancelled, then waits for open calls. The caller must limit this wait.
pub fn serve_port(
    service: Arc<dyn PortService>,
    listener: Listener,
    port: Port,
    security: Security,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    // The share of the process's open files. Storage engines need many, and the HTTP server always needs some.
    let percent = if port == Port::Internal { 25 } else { 70 };
    let limiter = ConnectionLimiter::percent_of_open_files(percent, Evictable::Unestablished);
    let serve = move |io, end| boxed(serve_connection(io, port, Arc::clone(&service), end));
    serve_connections(listener, limiter, port, security, stop, Box::new(serve))
}

fn builder(port: Port, calls_max: usize) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    let mut http1 = builder.http1();
    http1.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    let mut http2 = builder.http2();
    if port == Port::Internal {
        http2
            .max_frame_size(SERVER_FRAME_BYTES_MAX)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_concurrent_streams(SERVER_STREAMS_MAX);
    } else {
        let calls_max = u32::try_from(calls_max).unwrap_or(u32::MAX);
        http2
            .keep_alive_timeout(APPLICATION_KEEPALIVE_TIMEOUT)
            .initial_stream_window_size(APPLICATION_STREAM_WINDOW_BYTES)
            .initial_connection_window_size(APPLICATION_CONNECTION_WINDOW_BYTES)
            .max_concurrent_streams(calls_max.saturating_add(APPLICATION_SPARE_STREAMS));
    }
    http2
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        // All calls of a server may time out while this process is busy. Past this limit the connection is closed.
        // The turn of an application has fewer calls.
        .max_pending_accept_reset_streams(SERVER_STREAMS_MAX as usize)
        // The count never falls, so a limit would close connections that merely live long.
        .max_local_error_reset_streams(None);
    if port == Port::Http { builder } else { builder.http2_only() }
}

/// After `end`, the client is asked to leave, and its open calls are completed. An internal port also asks that of a
/// client that calls an unknown service: its name for a gateway may have led here, and it must resolve the name again.
async fn serve_connection(
    (io, info, common_name): AcceptedConnection,
    port: Port,
    service: Arc<dyn PortService>,
    end: CancellationToken,
) {
    let turn = Arc::new(ReadQuota::default());
    let io = Corked::new(if port == Port::Internal { io } else { io.with_turn(Arc::clone(&turn)) });
    let accepted_at = Instant::now();
    let builder = builder(port, service.calls_max());
    let calls = service_fn(|mut request: Request<Incoming>| {
        request.extensions_mut().insert(info.clone());
        if let Some(name) = &common_name {
            request.extensions_mut().insert(name.clone());
        }
        let may_end = port == Port::Internal && accepted_at.elapsed() >= CONNECTION_AGE_MIN;
        let end = may_end.then(|| end.clone());
        turn.track(Arc::clone(&service).serve(request.map(Body::new))).map(move |response| {
            if let Some(end) = end.filter(|_| early_status(&response) == Some(Code::Unimplemented))
            {
                end.cancel();
            }
            Ok::<_, Infallible>(response)
        })
    });
    let mut connection = pin!(builder.serve_connection(TokioIo::new(io), calls));
    let mut end = pin!(end.cancelled().fuse());
    let served = poll_fn(|cx| {
        turn.renew();
        let served = connection.poll_unpin(cx);
        if served.is_pending() && end.poll_unpin(cx).is_ready() {
            connection.as_mut().graceful_shutdown();
            return connection.poll_unpin(cx);
        }
        served
    });
    if let Err(error) = served.await {
        tracing::debug!(%error, ?port, "a connection failed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint;
    use std::net::SocketAddr;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn silent_connections_do_not_delay_shutdown() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let server = tokio::spawn(serve(Routes::default(), listener, stop.clone()));
        let mut silent = TcpStream::connect(address).await.unwrap();
        // Connections are accepted in order: when this one is served, the other one was accepted as well.
        let speaking = endpoint(&address.to_string()).unwrap().connect().await.unwrap();
        // The HTTP/2 settings of the server. Now it waits for the preface.
        assert!(silent.read(&mut [0; 64]).await.unwrap() > 0);
        stop.cancel();
        server.await.unwrap();
        drop((silent, speaking));
    }

    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const GOAWAY: u8 = 7;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = u8::try_from(payload.len()).unwrap();
        [&[0, 0, length, kind, flags][..], &stream.to_be_bytes(), payload].concat()
    }

    /// Sends requests for an unknown method in one write, and cancels all but the last. Returns the type of the first
    /// frame of its response, or [`GOAWAY`].
    async fn answered(address: SocketAddr, authority: Option<&[u8]>, cancelled: u32) -> u8 {
        const WHOLE_REQUEST: u8 = 0x5;
        const CANCEL: u32 = 8;
        // Header fields without table updates: POST, http, /x/Y.
        let mut block = vec![0x83, 0x86, 0x04, 4];
        block.extend_from_slice(b"/x/Y");
        if let Some(authority) = authority {
            block.extend_from_slice(&[0x01, u8::try_from(authority.len()).unwrap()]);
            block.extend_from_slice(authority);
        }
        let opening = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &[0, 0, 0, 4, 0, 0, 0, 0, 0]];
        let mut bytes = opening.concat();
        let last = 2 * cancelled + 1;
        for stream in (1..last).step_by(2) {
            bytes.extend(frame(HEADERS, WHOLE_REQUEST, stream, &block));
            bytes.extend(frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes()));
        }
        bytes.extend(frame(HEADERS, WHOLE_REQUEST, last, &block));
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(&bytes).await.unwrap();
        loop {
            let mut head = [0; 9];
            client.read_exact(&mut head).await.unwrap();
            let length = usize::from(head[1]) << 8 | usize::from(head[2]);
            client.read_exact(&mut vec![0; length]).await.unwrap();
            if head[3] == GOAWAY || head[5..] == last.to_be_bytes() {
                return head[3];
            }
        }
    }

    #[tokio::test]
    async fn applications_may_send_any_authority() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let (routes, plain) = (Arc::new(Routes::default()), Security::default());
        let server = tokio::spawn(serve_port(
            routes,
            listener.into(),
            Port::Applications,
            plain,
            stop.clone(),
        ));
        for authority in [
            None,
            Some(&b"gateway.example:8081"[..]),
            Some(b"10.0.0.1:8081,10.0.0.2:8081"),
            Some(b"[::1]:8081,[::1]:8082"),
            Some(b"%2Frun%2Frangedb.sock"),
            Some(b"my cluster"),
        ] {
            assert_eq!(answered(address, authority, 0).await, HEADERS, "{authority:?}");
        }
        stop.cancel();
        server.await.unwrap();
    }

    #[tokio::test]
    async fn an_application_may_cancel_any_number_of_calls_before_they_are_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let (routes, plain) = (Arc::new(Routes::default()), Security::default());
        let server = tokio::spawn(serve_port(
            routes,
            listener.into(),
            Port::Applications,
            plain,
            stop.clone(),
        ));
        for cancelled in [APPLICATION_SPARE_STREAMS + 1, 5 * SERVER_STREAMS_MAX] {
            assert_eq!(answered(address, None, cancelled).await, HEADERS, "{cancelled}");
        }
        stop.cancel();
        server.await.unwrap();
    }

    #[tokio::test]
    async fn a_server_may_cancel_many_calls_before_they_are_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let server = tokio::spawn(serve(Routes::default(), listener, stop.clone()));
        assert_eq!(answered(address, None, 1_000).await, HEADERS);
        stop.cancel();
        server.await.unwrap();
    }
}
