//! How to connect to the other nodes: their addresses, as placement last sent them, and the certificates.

use rangedb_service::grpc::{self, Endpoint, InvalidAddress, ProcessKind, Security};
use rangedb_types::NodeId;
use std::collections::HashMap;
use tokio::sync::watch;

/// The addresses (`HOST:PORT`) of the nodes; changes can be subscribed to.
#[derive(Debug)]
pub struct AddressBook {
    addresses: watch::Sender<HashMap<NodeId, String>>,
    security: Security,
}

impl Default for AddressBook {
    fn default() -> Self {
        Self::with_security(Security::default())
    }
}

impl AddressBook {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty address book. Connections use TLS if `security` has certificates.
    #[must_use]
    pub fn with_security(security: Security) -> Self {
        Self { addresses: watch::channel(HashMap::new()).0, security }
    }

    /// How to connect to an address of this book.
    ///
    /// # Errors
    /// The text is not an address.
    pub fn endpoint(&self, address: &str) -> Result<Endpoint, InvalidAddress> {
        Ok(grpc::endpoint(address)?.with_security(&self.security, ProcessKind::StorageNode))
    }

    /// Replaces all addresses. True if they changed.
    pub fn set(&self, addresses: HashMap<NodeId, String>) -> bool {
        self.addresses.send_if_modified(|known| {
            let changed = *known != addresses;
            *known = addresses;
            changed
        })
    }

    #[must_use]
    pub fn get(&self, node_id: NodeId) -> Option<String> {
        self.addresses.borrow().get(&node_id).cloned()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<HashMap<NodeId, String>> {
        self.addresses.subscribe()
    }
}
