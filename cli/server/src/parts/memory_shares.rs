//! Divides the memory limit of a process among its components.
//!
//! Invariant: an explicit limit of a component takes precedence.

use crate::error::ServerError;
use rangedb_service::{Bytes, MemoryLimit, MemoryUsage};

/// The default limit is the memory of the machine divided by this number.
const MACHINE_PARTS: u64 = 2;
/// Percentages of the limit. The storage nodes get the rest.
const PLACEMENT_SHARE: u64 = 10;
const GATEWAY_SHARE: u64 = 25;
/// Minimum for each component.
const SHARE_MIN: u64 = 128 << 20;

/// The limits of the components.
#[derive(Clone, Debug)]
pub struct MemoryShares {
    pub placement: Option<Bytes>,
    pub gateway: Option<Bytes>,
    /// For each storage node.
    pub node: Option<Bytes>,
    /// The usage of the whole process, which the components share.
    pub usage: MemoryUsage,
}

impl MemoryShares {
    pub fn of(limit: Option<Bytes>, nodes: usize) -> Result<Self, ServerError> {
        let limit = MemoryLimit::resolve(limit, MACHINE_PARTS)
            .map_err(|error| ServerError::Usage(error.to_string()))?;
        let share = |percentage| Some(Bytes(limit.percent(percentage).max(SHARE_MIN)));
        let rest = limit.percent(100 - PLACEMENT_SHARE - GATEWAY_SHARE);
        let node = rest / u64::try_from(nodes).unwrap_or(u64::MAX).max(1);
        Ok(Self {
            placement: share(PLACEMENT_SHARE),
            gateway: share(GATEWAY_SHARE),
            node: Some(Bytes(node.max(SHARE_MIN))),
            usage: MemoryUsage::new(limit),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_share_one_limit() {
        let shares = MemoryShares::of(Some(Bytes(4 << 30)), 3).unwrap();
        let [placement, gateway, node] =
            [shares.placement, shares.gateway, shares.node].map(|share| share.unwrap().0);
        assert!(placement < gateway && placement + gateway + 3 * node <= 4 << 30);
        assert_eq!(shares.usage.limit().bytes(), 4 << 30);
        assert!(MemoryShares::of(Some(Bytes(1 << 20)), 1).is_err());
    }
}
