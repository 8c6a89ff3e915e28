//! After convergence no disk that holds replicas is nearly full, unless all of them are.

use super::CheckResult;
use crate::simulation::world::World;

const FULL_PERCENT: u64 = 95;

pub fn check(world: &World) -> CheckResult {
    for (node_id, used) in world.used_bytes() {
        let node = &world.nodes[&node_id];
        let is_full = used * 100 / world.disk_bytes > FULL_PERCENT;
        if is_full && !node.dead && used > node.other_bytes {
            return Err(format!("the disk of node {node_id} is full: {used} bytes"));
        }
    }
    Ok(())
}
