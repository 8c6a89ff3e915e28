//! Nodes of one zone and tier differ by at most eight pieces, or a tenth of the mean. Nodes that are dead or draining do
//! not count.

use super::CheckResult;
use crate::simulation::world::World;
use std::collections::BTreeMap;

pub fn check(world: &World) -> CheckResult {
    let mut used = world.used_bytes();
    used.retain(|node_id, _| !world.is_dead(*node_id) && !world.nodes[node_id].view.draining);
    let mut zones = BTreeMap::<_, Vec<u64>>::new();
    let mut tiers = BTreeMap::<_, Vec<u64>>::new();
    for (node_id, bytes) in used {
        let node = &world.nodes[&node_id].view;
        zones.entry((node.tier, &node.zone)).or_default().push(bytes);
        tiers.entry(node.tier).or_default().push(bytes);
    }
    for ((tier, zone), mut bytes) in zones {
        let mean = tiers[&tier].iter().sum::<u64>() / tiers[&tier].len() as u64;
        bytes.sort_unstable();
        if bytes[bytes.len() - 1] - bytes[0] > (8 * world.policy.piece_bytes).max(mean / 10) {
            return Err(format!("uneven bytes in zone `{zone}`: {bytes:?}"));
        }
    }
    Ok(())
}
