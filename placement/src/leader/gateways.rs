//! The gateways that are connected to placement's leader.
//!
//! Each entry has the release that the gateway reported. Invariant: an entry is removed with the gateway's stream.

use crate::consensus::Release;
use rangedb_types::FeatureLevel;
use std::collections::BTreeMap;

/// Maximum number of gateways that can be connected.
pub const GATEWAYS_MAX: usize = 10_000;

/// A connected gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateway {
    pub address: String,
    pub release: Release,
    /// The prefix of the store that it serves by the etcd API, and the URL of that port. Empty without such a port.
    pub etcd_store: Vec<u8>,
    pub etcd_url: String,
}

/// The connected gateways, by the number of their stream.
#[derive(Debug, Default)]
pub(super) struct Gateways {
    connected: BTreeMap<u64, Gateway>,
    last_stream: u64,
}

impl Gateways {
    /// Returns the number of the gateway's stream, or `None` if there are too many.
    pub(super) fn add(&mut self, gateway: Gateway) -> Option<u64> {
        if self.connected.len() >= GATEWAYS_MAX {
            return None;
        }
        self.last_stream += 1;
        self.connected.insert(self.last_stream, gateway);
        Some(self.last_stream)
    }

    /// Records the target level that the gateway has acknowledged.
    pub(super) fn set_level(&mut self, stream: u64, level: FeatureLevel) {
        if let Some(gateway) = self.connected.get_mut(&stream) {
            gateway.release.persisted_level = level;
        }
    }

    pub(super) fn remove(&mut self, stream: u64) {
        self.connected.remove(&stream);
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Gateway> {
        self.connected.values()
    }
}
