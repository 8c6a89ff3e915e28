//! Accepts the connections of a listener, up to a limit.
//!
//! Invariant: no client delays the connections of others.

use crate::PREFACE_BYTES;
use crate::connection::Connection;
use crate::connections::{ConnectionLimiter, Evictable};
use crate::security::{CommonName, ConnectionInfo, Port, Security, Stream};
use futures::future::BoxFuture;
use rangedb_host::SystemRandom;
use rangedb_host::net::{Listener, Socket};
use rangedb_types::Random as _;
use std::io;
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Pause after a failed accept. Without it the loop would use a whole processor while file descriptors are exhausted.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of TLS handshakes in progress. One more aborts a random one, so that a client which begins
/// many without completing them mostly loses its own.
const HANDSHAKES_MAX: usize = 1024;

/// A connection that is ready for calls, and its other end.
pub type AcceptedConnection = (Connection<Stream>, ConnectionInfo, Option<CommonName>);
type ServeConnection =
    dyn Fn(AcceptedConnection, CancellationToken) -> BoxFuture<'static, ()> + Send + Sync;

/// Runs `serve` in a task for each connection until `stop` is cancelled, and then waits for those tasks without a limit.
/// The token of a connection is cancelled when its client should leave.
pub fn serve_connections(
    listener: Listener,
    connections: ConnectionLimiter,
    port: Port,
    security: Security,
    stop: CancellationToken,
    serve: Box<ServeConnection>,
) -> BoxFuture<'static, ()> {
    // A stop would interrupt the open requests of an evictable connection, so its server closes it.
    let closes = if connections.evictable() == Evictable::All {
        CancellationToken::new()
    } else {
        stop.clone()
    };
    let (handshakes, begun) = (JoinSet::new(), Vec::new());
    let mut acceptor = Acceptor {
        listener,
        connections,
        port,
        security: security.clone(),
        stop: closes,
        handshakes,
        begun,
    };
    // Boxed, so that the server is compiled once, in this crate.
    Box::pin(async move {
        let mut removals = security.removals();
        let tasks = TaskTracker::new();
        while !stop.is_cancelled() {
            let end = stop.child_token();
            let _ends_connections = end.drop_guard_ref();
            tokio::select! {
                () = acceptor.run(|io| drop(tasks.spawn(serve(io, end.child_token())))) => {}
                // After the removal of a certificate authority, all clients must connect again.
                () = security.wait_for_removal(&mut removals) => {}
                () = stop.cancelled() => {}
            }
        }
        drop(acceptor);
        tasks.close();
        tasks.wait().await;
    })
}

/// Accepts the connections of one port.
struct Acceptor {
    listener: Listener,
    connections: ConnectionLimiter,
    port: Port,
    security: Security,
    stop: CancellationToken,
    handshakes: JoinSet<Option<AcceptedConnection>>,
    /// The handshakes in progress, and some that have ended.
    begun: Vec<AbortHandle>,
}

impl Acceptor {
    /// Passes connections to `serve` until cancelled, which loses none.
    async fn run(&mut self, mut serve: impl FnMut(AcceptedConnection)) {
        loop {
            let ready = tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok(io) => self.admit(io),
                    Err(error) if is_connection_error(&error) => None,
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept connections; closing the oldest one that may be evicted");
                        self.connections.evict_oldest();
                        sleep(ACCEPT_RETRY_INTERVAL).await;
                        None
                    }
                },
                Some(ended) = self.handshakes.join_next() => ended.ok().flatten(),
            };
            if let Some(connection) = ready {
                serve(connection);
            }
        }
    }

    /// Returns the connection if it needs no handshake.
    fn admit(&mut self, io: Socket) -> Option<AcceptedConnection> {
        // A connection without a slot is closed here.
        let slot = self.connections.admit(&self.stop)?;
        io.limit_unsent();
        if !self.security.is_enabled() {
            let info = ConnectionInfo { address: io.peer_addr().ok(), ..ConnectionInfo::default() };
            return Some((Connection::new(Stream::plain(io), slot, PREFACE_BYTES), info, None));
        }
        make_room(&mut self.begun);
        let (security, port) = (self.security.clone(), self.port);
        self.begun.push(self.handshakes.spawn(async move {
            let (io, info, common_name) = security.accept(io, &slot, port).await?;
            Some((Connection::new(io, slot, PREFACE_BYTES), info, common_name))
        }));
        None
    }
}

/// Leaves less than the maximum number of handshakes.
fn make_room(begun: &mut Vec<AbortHandle>) {
    if begun.len() >= HANDSHAKES_MAX {
        begun.retain(|handshake| !handshake.is_finished());
    }
    if begun.len() >= HANDSHAKES_MAX {
        begun.swap_remove(SystemRandom.below(begun.len() as u64) as usize).abort();
    }
}

/// True if only the connection that is being accepted has failed, because its client closed it.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::Interrupted
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_unfinished_handshakes_are_aborted() {
        let mut handshakes = JoinSet::new();
        let mut begun = vec![handshakes.spawn(async {})];
        handshakes.join_next().await.unwrap().unwrap();
        begun.extend((1..HANDSHAKES_MAX).map(|_| handshakes.spawn(std::future::pending())));
        make_room(&mut begun);
        assert_eq!(begun.len(), HANDSHAKES_MAX - 1);
        begun.push(handshakes.spawn(std::future::pending()));
        make_room(&mut begun);
        assert_eq!(begun.len(), HANDSHAKES_MAX - 1);
        assert!(handshakes.join_next().await.unwrap().unwrap_err().is_cancelled());
    }
}
