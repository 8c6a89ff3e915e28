//! Accepts the connections of a listener, up to a limit.
//!
//! Invariant: no client delays the connections of others.

use crate::PREFACE_BYTES;
use crate::connection::Connection;
use crate::connections::{ConnectionLimiter, ConnectionSlot, Evictable};
use crate::security::{CommonName, ConnectionInfo, Port, Security, Stream};
use rangedb_host::SystemRandom;
use rangedb_host::net::{Listener, Socket};
use rangedb_types::Random as _;
use std::io;
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Pause after a failed accept. Without it the loop would use a whole processor while file descriptors are exhausted.
pub const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of TLS handshakes in progress. One more aborts a random one, so that a client which begins
/// many without completing them mostly loses its own.
const HANDSHAKES_MAX: usize = 1024;

/// The percentage of the process's open files that connections may use. Storage engines need many files, and the HTTP
/// server always needs some.
const fn percent_of_open_files(port: Port) -> usize {
    match port {
        Port::Applications | Port::Http => 70,
        Port::Internal => 25,
    }
}

/// A connection that is ready for calls, and its other end.
pub type AcceptedConnection = (Connection<Stream>, ConnectionInfo, Option<CommonName>);

/// Accepts the connections of one port.
pub struct Acceptor {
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
    pub fn new(
        listener: Listener,
        port: Port,
        security: Security,
        stop: CancellationToken,
    ) -> Self {
        let percent = percent_of_open_files(port);
        let connections =
            ConnectionLimiter::percent_of_open_files(percent, Evictable::Unestablished);
        let (handshakes, begun) = (JoinSet::new(), Vec::new());
        Self { listener, connections, port, security, stop, handshakes, begun }
    }

    /// Passes connections to `serve` until cancelled, which loses none.
    pub async fn run(&mut self, mut serve: impl FnMut(AcceptedConnection)) {
        loop {
            let ready = tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok(io) => self.admit(io),
                    Err(error) if is_connection_error(&error) => None,
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept connections; closing the oldest one without a request");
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
            return Some(connection(Stream::plain(io), slot));
        }
        make_room(&mut self.begun);
        let (security, port) = (self.security.clone(), self.port);
        self.begun.push(self.handshakes.spawn(async move {
            let io = security.accept(io, &slot, port).await?;
            Some(connection(io, slot))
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

fn connection(io: Stream, slot: ConnectionSlot) -> AcceptedConnection {
    let (info, common_name) = (io.info().clone(), io.common_name.clone());
    (Connection::new(io, slot, PREFACE_BYTES), info, common_name)
}

/// True if only the connection that is being accepted has failed, because its client closed it.
pub fn is_connection_error(error: &io::Error) -> bool {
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
