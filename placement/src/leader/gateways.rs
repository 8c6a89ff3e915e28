//! The gateways that are connected to placement's leader.
//!
//! Each entry has the release that the gateway reported. Invariant: an entry is removed with the gateway's stream.

use super::LeaderState;
use crate::consensus::Release;
use rangedb_types::FeatureLevel;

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

/// Keeps a gateway registered until it is dropped, which happens when its stream ends for any reason.
pub struct ConnectedGateway<'a> {
    leader: &'a LeaderState,
    stream: u64,
}

impl LeaderState {
    /// Registers a connected gateway. `None` if there are too many.
    pub fn add_gateway(&self, gateway: Gateway) -> Option<ConnectedGateway<'_>> {
        let mut gateways = self.gateways.lock();
        if gateways.len() >= GATEWAYS_MAX {
            return None;
        }
        let stream = gateways.last_key_value().map_or(0, |(last, _)| last + 1);
        gateways.insert(stream, gateway);
        Some(ConnectedGateway { leader: self, stream })
    }

    /// The connected gateways that serve the etcd API.
    pub fn etcd_gateways(&self) -> Vec<Gateway> {
        self.gateways.lock().values().filter(|it| !it.etcd_store.is_empty()).cloned().collect()
    }
}

impl ConnectedGateway<'_> {
    /// Records the target level that the gateway has acknowledged.
    pub fn set_level(&self, level: FeatureLevel) {
        if let Some(gateway) = self.leader.gateways.lock().get_mut(&self.stream) {
            gateway.release.persisted_level = level;
        }
        self.leader.wake.notify_one();
    }
}

impl Drop for ConnectedGateway<'_> {
    fn drop(&mut self) {
        self.leader.gateways.lock().remove(&self.stream);
        self.leader.wake.notify_one();
    }
}
