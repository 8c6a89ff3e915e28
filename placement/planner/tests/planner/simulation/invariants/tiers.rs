//! No replica is outside the tier of its range while a node of that tier could take its place without putting replicas
//! closer together.

use super::CheckResult;
use crate::simulation::world::World;

pub fn check(world: &World) -> CheckResult {
    let usable =
        || world.nodes.values().filter(|it| !it.dead && !it.view.draining).map(|it| &it.view);
    for range in &world.ranges {
        let Some(tier) = range.tier else { continue };
        let replicas =
            range.descriptor.replicas.iter().map(|replica| &world.nodes[&replica.node_id]);
        // A range with a lost replica waits for its repair.
        if replicas.clone().any(|node| node.dead || node.view.draining) {
            continue;
        }
        let in_zone = |zone: &str| replicas.clone().filter(|node| node.view.zone == zone).count();
        let free = usable()
            .filter(|it| it.tier == tier && range.descriptor.replica_on(it.node_id).is_none());
        for to in free {
            let mut misplaced =
                replicas.clone().map(|node| &node.view).filter(|it| it.tier != tier);
            let fits = |zone: &str| zone == to.zone || in_zone(&to.zone) < in_zone(zone);
            if let Some(from) = misplaced.find(|from| fits(&from.zone)) {
                let (from, to) = (from.node_id, to.node_id);
                return Err(format!(
                    "{tier} node {to} could replace node {from}: {:?}",
                    range.descriptor
                ));
            }
        }
    }
    Ok(())
}
