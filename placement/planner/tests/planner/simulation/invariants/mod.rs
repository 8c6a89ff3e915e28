//! The invariants, one per file. All return the violation, so that a test can prove that they detect one.

pub mod disks;
pub mod even;
pub mod even_bytes;
pub mod few_moves;
pub mod last_good_replica;
pub mod majority_kept;
pub mod one_per_node;
pub mod sound_plans;
pub mod stability;
pub mod tiers;
pub mod zones;

use crate::simulation::world::World;

pub type CheckResult = Result<(), String>;

/// The invariants that hold at any time.
pub fn always(world: &World) -> CheckResult {
    if let Some(unsound) = &world.unsound {
        return Err(format!("unsound plan: {unsound}"));
    }
    one_per_node::check(world)?;
    last_good_replica::check(world)?;
    majority_kept::check(world)
}
