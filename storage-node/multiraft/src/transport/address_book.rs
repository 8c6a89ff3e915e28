//! How to connect to the other nodes: their addresses, as placement last sent them, and the certificates.

use rangedb_service::grpc::{self, Endpoint, InvalidAddress, ProcessKind, Security};
use rangedb_types::NodeId;
use std::collections::HashMap;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;

/// The addresses (`HOST:PORT`) of the nodes; changes can be subscribed to.
#[derive(Debug, Default)]
pub struct AddressBook {
    addresses: watch::Sender<HashMap<NodeId, String>>,
    security: Security,
    stream_metadata: MetadataMap,
}

impl AddressBook {
    /// An empty address book. Connections use TLS if `security` has certificates, and Raft streams are opened with
    /// `stream_metadata`.
    pub fn new(security: Security, stream_metadata: MetadataMap) -> Self {
        Self { addresses: watch::Sender::default(), security, stream_metadata }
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

    pub fn subscribe(&self) -> watch::Receiver<HashMap<NodeId, String>> {
        self.addresses.subscribe()
    }
}
