//! Without faults, plans converge, and then stay empty.

use super::CheckResult;
use crate::simulation::world::World;

/// The number of consecutive rounds without an operator or a copy in progress that count as converged.
const IDLE_ROUNDS: usize = 8;
/// After an idle round so many are skipped, so that the idle ones span the time for which the planner measures load.
const SKIPPED_ROUNDS: u64 = 20;
const STABLE_ROUNDS: usize = 20;

/// Runs until the cluster has converged; returns the number of rounds it took.
pub fn converge(world: &mut World, rounds_max: usize) -> Result<usize, String> {
    converge_checking(world, rounds_max, |_| Ok(()))
}

/// As [`converge`], with a further check after every round.
pub fn converge_checking(
    world: &mut World,
    rounds_max: usize,
    check_round: fn(&World) -> CheckResult,
) -> Result<usize, String> {
    let mut idle_rounds = 0;
    for round in 0..rounds_max {
        let steps = world.step();
        super::always(world)?;
        check_round(world)?;
        let is_idle = steps == 0 && world.in_flight.is_empty() && !world.is_filling();
        idle_rounds = if is_idle { idle_rounds + 1 } else { 0 };
        world.round += u64::from(is_idle) * SKIPPED_ROUNDS;
        if idle_rounds == IDLE_ROUNDS {
            return Ok(round + 1 - IDLE_ROUNDS);
        }
    }
    let (operators, explanation) = world.plan();
    let some: Vec<_> = operators.iter().take(5).collect();
    Err(format!("no convergence after {rounds_max} rounds: {some:?}; {:?}", explanation.pending()))
}

pub fn check(world: &mut World) -> CheckResult {
    for _ in 0..STABLE_ROUNDS {
        if world.step() > 0 {
            return Err("a converged cluster planned again".to_owned());
        }
    }
    for range in &world.ranges {
        let usable = world.nodes.values().filter(|n| !n.dead && !n.view.draining).count();
        let wanted = world.policy.replication_factor.min(usable);
        let has = range.descriptor.replicas.len();
        // Lost replicas stay while no node can hold a replacement.
        let alive =
            range.descriptor.replicas.iter().filter(|one| !world.is_dead(one.node_id)).count();
        if has < wanted || alive > world.policy.replication_factor {
            let descriptor = range.descriptor.clone();
            let pending = world.plan().1.pending();
            return Err(format!("{has} replicas, {wanted} wanted: {descriptor:?}; {pending:?}"));
        }
        if range.descriptor.is_joint() || range.merging.is_some() {
            return Err(format!("unfinished change: {:?}", range.descriptor));
        }
    }
    Ok(())
}
