//! Servers with the transport settings, and the loop that hands them connections. Must not know: their services.

use crate::accept::{Acceptor, ClientKind};
use crate::security::Port;
use crate::{
    CONCURRENT_STREAMS_MAX, CONNECTION_WINDOW_BYTES, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT,
    STREAM_WINDOW_BYTES, Security,
};
use futures::channel::mpsc;
use futures::stream::{FuturesUnordered, StreamExt as _};
use std::convert::Infallible;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Router;
use tonic::transport::{Error, Server};

/// The largest HTTP/2 frame that a server of the cluster accepts. Each frame takes a system call of its sender.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// A server for the processes of the cluster, with the transport settings and without services.
#[must_use]
pub fn server_builder() -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(CONCURRENT_STREAMS_MAX)
        .http2_max_pending_accept_reset_streams(Some(CONCURRENT_STREAMS_MAX as usize))
        .max_frame_size(FRAME_BYTES_MAX)
}

/// Serves the processes of the cluster over plain TCP until `stop` is cancelled, then waits for open calls. The caller
/// must limit this wait.
///
/// # Errors
/// The server failed.
pub async fn serve(
    router: Router,
    listener: TcpListener,
    stop: CancellationToken,
) -> Result<(), Error> {
    serve_clients(router, listener, ClientKind::Servers, Security::default(), stop).await
}

/// Like [`serve`], for the given kind of clients, and with TLS if `security` has certificates.
///
/// # Errors
/// The server failed.
pub async fn serve_clients(
    router: Router,
    listener: TcpListener,
    clients: ClientKind,
    security: Security,
    stop: CancellationToken,
) -> Result<(), Error> {
    let mut removals = security.removals();
    let port = if clients == ClientKind::Servers { Port::Internal } else { Port::Applications };
    let mut acceptor = Acceptor::new(listener, port, security.clone(), stop.clone());
    let mut servers = FuturesUnordered::new();
    while !stop.is_cancelled() {
        // The length of the queue is limited by the number of all connections. A server that has stopped drops them.
        let (accepted, connections) = mpsc::unbounded();
        let pass = |io| drop(accepted.unbounded_send(Ok::<_, Infallible>(io)));
        let stopped = stop.clone().cancelled_owned();
        servers.push(router.clone().serve_with_incoming_shutdown(connections, stopped));
        // After the removal of a certificate authority, all clients must connect again. Without further connections the
        // present server asks them to, completes the open calls, and ends. The next one serves new connections.
        loop {
            tokio::select! {
                () = acceptor.run(pass) => {}
                () = security.wait_for_removal(&mut removals) => break,
                () = stop.cancelled() => break,
                Some(ended) = servers.next() => ended?,
            }
        }
    }
    drop(acceptor);
    while let Some(ended) = servers.next().await {
        ended?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{APPLICATION_STREAMS_MAX, endpoint};
    use std::net::SocketAddr;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tonic::service::Routes;

    #[tokio::test]
    async fn silent_connections_do_not_delay_shutdown() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let server = server_builder().add_routes(Routes::default());
        let server = tokio::spawn(serve(server, listener, stop.clone()));
        let mut silent = TcpStream::connect(address).await.unwrap();
        // Connections are accepted in order: when this one is served, the other one was accepted as well.
        let speaking = endpoint(&address.to_string()).unwrap().connect().await.unwrap();
        // The HTTP/2 settings of the server. Now it waits for the preface.
        assert!(silent.read(&mut [0; 64]).await.unwrap() > 0);
        stop.cancel();
        server.await.unwrap().unwrap();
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
        let serve = crate::testing::no_services();
        let plain = Security::default();
        let server = tokio::spawn(crate::serve_applications(serve, listener, plain, stop.clone()));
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
    async fn an_application_may_cancel_all_its_calls_before_they_are_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let serve = crate::testing::no_services();
        let plain = Security::default();
        let server = tokio::spawn(crate::serve_applications(serve, listener, plain, stop.clone()));
        assert_eq!(answered(address, None, APPLICATION_STREAMS_MAX).await, HEADERS);
        assert_eq!(answered(address, None, APPLICATION_STREAMS_MAX + 1).await, GOAWAY);
        stop.cancel();
        server.await.unwrap();
    }

    #[tokio::test]
    async fn a_server_may_cancel_many_calls_before_they_are_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let server = server_builder().add_routes(Routes::default());
        let server = tokio::spawn(serve(server, listener, stop.clone()));
        assert_eq!(answered(address, None, 1_000).await, HEADERS);
        stop.cancel();
        server.await.unwrap().unwrap();
    }
}
