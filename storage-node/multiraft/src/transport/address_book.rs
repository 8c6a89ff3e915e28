//! How to connect to the other nodes: their addresses, as placement last sent them, and the certificates.

use rangedb_service::grpc::{self, Endpoint, InvalidAddress, ProcessKind, Security};
use rangedb_types::NodeId;
use std::collections::HashMap;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;

/// The addresses (`HOST:PORT`) of the nodes; changes can be subscribed to.
#[derive(Debug)]
pub struct AddressBook {
    addresses: watch::Sender<HashMap<NodeId, String>>,
    security: Security,
    stream_metadata: MetadataMap,
}

impl Default for AddressBook {
    fn default() -> Self {
        Self::with_security(Security::default())
    }
}

impl AddressBook {
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty address book. Connections use TLS if `security` has certificates.
    pub fn with_security(security: Security) -> Self {
        let addresses = watch::channel(HashMap::new()).0;
        Self { addresses, security, stream_metadata: MetadataMap::new() }
    }

    /// Sets the metadata with which Raft streams are opened.
    pub fn with_stream_metadata(self, stream_metadata: MetadataMap) -> Self {
        Self { stream_metadata, ..self }
    }

    pub(super) fn stream_request<T>(&self, frames: T) -> tonic::Request<T> {
        tonic::Request::from_parts(self.stream_metadata.clone(), Default::default(), frames)
    }

    /// How to connect to an address of this book.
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

    pub fn get(&self, node_id: NodeId) -> Option<String> {
        self.addresses.borrow().get(&node_id).cloned()
    }

    pub fn all(&self) -> HashMap<NodeId, String> {
        self.addresses.borrow().clone()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<HashMap<NodeId, String>> {
        self.addresses.subscribe()
    }
}
