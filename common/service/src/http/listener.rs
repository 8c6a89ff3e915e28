//! Limits the connections of the HTTP server.
//!
//! Invariant: a new connection is always accepted, if necessary in place of the oldest one, so that health and metrics
//! stay available.

use crate::grpc::connections::{ConnectionLimiter, ConnectionSlot, Evictable};
use crate::grpc::{ACCEPT_RETRY_INTERVAL, is_connection_error};
use rangedb_host::net::{Listener, Socket};
use tokio_util::sync::CancellationToken;

/// Enough for load balancers, monitoring and administrators.
const CONNECTIONS_MAX: usize = 64;
/// The percentage of the process's open files for the connections of applications.
const APPLICATIONS_PERCENT: usize = 20;

/// The kind of clients that a server has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientKind {
    /// Any number of clients in any language, which may misbehave. The routes refuse more than `calls_max` open calls.
    Applications { calls_max: usize },
    /// The other processes of the cluster, and administration tools.
    Servers,
}

/// A listener that closes its oldest connection when the limit is reached.
pub struct BoundedListener {
    listener: Listener,
    connections: ConnectionLimiter,
}

impl BoundedListener {
    pub fn new(listener: Listener, clients: ClientKind) -> Self {
        let connections = match clients {
            ClientKind::Servers => ConnectionLimiter::new(CONNECTIONS_MAX, Evictable::All),
            ClientKind::Applications { .. } => {
                ConnectionLimiter::percent_of_open_files(APPLICATIONS_PERCENT, Evictable::All)
            }
        };
        Self { listener, connections }
    }

    /// Waits for the next connection. Cancelling it loses no connection.
    pub async fn accept(&self) -> (Socket, ConnectionSlot) {
        // Never cancelled: the server itself closes its connections when it stops.
        let stop = CancellationToken::new();
        loop {
            match self.listener.accept().await {
                Ok(io) => {
                    if let Some(slot) = self.connections.admit(&stop) {
                        return (io, slot);
                    }
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot accept HTTP connections; closing the oldest one");
                    self.connections.evict_oldest();
                    tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                }
            }
        }
    }
}
