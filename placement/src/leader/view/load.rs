//! The load that nodes report, and which of them runs beside placement's leader.

use crate::state::NodeRecord;
use rangedb_planner::{NodeLoad, RangeLoad, SplitKey};
use rangedb_proto::internal::v1 as wire;
use rangedb_types::Span;

/// Further split keys of a report are ignored.
const SPLIT_KEYS_MAX: usize = 32;
/// Ten thousand processors. The bound keeps the planner's sums from overflowing.
const MICROS_MAX: u64 = 10_000_000_000;

/// Where placement's leader runs.
#[derive(Clone, Debug, Default)]
pub struct LeaderSite {
    pub address: String,
    /// All nodes are in its process, as in `dev`. They measure the same load, and no move among them changes it.
    pub has_all_nodes: bool,
}

impl LeaderSite {
    /// The node of the same `server`, or else the only one on the same host. A replacement may have the address of a
    /// lost node, so pass only connected nodes.
    pub(super) fn node_beside<'a>(
        &self,
        nodes: impl Iterator<Item = &'a NodeRecord>,
    ) -> Option<&'a NodeRecord> {
        let own = host(&self.address).filter(|_| !self.has_all_nodes)?;
        let on_host: Vec<_> = nodes.filter(|node| host(&node.address) == Some(own)).collect();
        on_host.iter().copied().find(|node| on_host.len() == 1 || node.address == self.address)
    }
}

fn host(address: &str) -> Option<&str> {
    address.rsplit_once(':').map(|(host, _)| host)
}

pub(super) fn node_load(load: wire::NodeLoad, site: &LeaderSite) -> NodeLoad {
    NodeLoad {
        used_permille: load.used_permille.min(1_000),
        capacity_micros: load.capacity_micros.clamp(1, MICROS_MAX),
        is_contended: load.is_contended || site.has_all_nodes,
        machine_id: Some(load.machine_id).filter(|id| *id != 0),
        has_cache_pressure: load.has_cache_pressure,
    }
}

pub(super) fn range_load(load: &wire::RangeLoad, span: &Span) -> RangeLoad {
    let inside =
        load.split_keys.iter().filter(|it| *it.key > *span.start && span.contains(&it.key));
    let split_keys = inside.take(SPLIT_KEYS_MAX).map(|it| SplitKey {
        key: it.key.to_vec(),
        left_permille: it.left_permille.min(1_000),
        cut_permille: it.cut_permille.min(1_000),
    });
    RangeLoad {
        leader_micros: load.leader_micros.min(MICROS_MAX),
        follower_micros: load.follower_micros.min(MICROS_MAX),
        spanning_permille: load.spanning_permille.min(1_000),
        split_keys: split_keys.collect(),
    }
}
