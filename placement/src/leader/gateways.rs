//! The gateways that are connected to placement's leader.
//!
//! Each entry has the release that the gateway reported. Invariant: an entry is removed with the gateway's stream.

use super::LeaderState;
use rangedb_proto::internal::v1::GatewayLevels;

/// Maximum number of gateways that can be connected.
pub const GATEWAYS_MAX: usize = 10_000;

/// Keeps a gateway registered until it is dropped, which happens when its stream ends for any reason.
pub struct ConnectedGateway<'a> {
    leader: &'a LeaderState,
    stream: u64,
}

impl LeaderState {
    /// Registers a connected gateway. `None` if there are too many.
    pub fn add_gateway(&self, gateway: GatewayLevels) -> Option<ConnectedGateway<'_>> {
        let mut gateways = self.gateways.lock();
        if gateways.len() >= GATEWAYS_MAX {
            return None;
        }
        let stream = gateways.last_key_value().map_or(0, |(last, _)| last + 1);
        gateways.insert(stream, gateway);
        Some(ConnectedGateway { leader: self, stream })
    }

    /// The connected gateways that serve the etcd API.
    pub fn etcd_gateways(&self) -> Vec<GatewayLevels> {
        self.gateways.lock().values().filter(|it| !it.etcd_store.is_empty()).cloned().collect()
    }
}

impl ConnectedGateway<'_> {
    /// Records the target level that the gateway has acknowledged.
    pub fn set_level(&self, level: u32) {
        if let Some(gateway) = self.leader.gateways.lock().get_mut(&self.stream) {
            gateway.acknowledged = level;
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
