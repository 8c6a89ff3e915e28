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
        let stream = gateways.last().map_or(0, |(last, _)| last + 1);
        gateways.push((stream, gateway));
        Some(ConnectedGateway { leader: self, stream })
    }

    /// The connected gateways that serve the etcd API.
    pub fn etcd_gateways(&self) -> Vec<GatewayLevels> {
        let gateways = self.gateways.lock();
        gateways
            .iter()
            .filter(|(_, it)| !it.etcd_store.is_empty())
            .map(|(_, it)| it.clone())
            .collect()
    }
}

impl ConnectedGateway<'_> {
    /// Records the target level that the gateway has acknowledged.
    pub fn set_level(&self, level: u32) {
        let mut gateways = self.leader.gateways.lock();
        if let Ok(at) = gateways.binary_search_by_key(&self.stream, |(stream, _)| *stream) {
            gateways[at].1.acknowledged = level;
        }
        drop(gateways);
        self.leader.wake.notify_one();
    }
}

impl Drop for ConnectedGateway<'_> {
    fn drop(&mut self) {
        self.leader.gateways.lock().retain(|(stream, _)| *stream != self.stream);
        self.leader.wake.notify_one();
    }
}
