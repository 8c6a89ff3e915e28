//! Runs random clusters with random faults, and checks that they recover.

use super::invariants::{self, CheckResult, disks, even, stability, zones};
use super::world::{InjectedBug, World};
use rangedb_planner::Policy;
use rangedb_types::Random as _;
use std::hash::Hasher as _;

const FAULT_ROUNDS: usize = 150;
const ROUNDS_MAX: usize = 3_000;

pub fn run_with_faults(seed: u64, bug: InjectedBug) -> CheckResult {
    run_with_faults_and_recover(seed, bug).map(drop)
}

/// Injects faults into a random cluster, then ends them and checks the result.
fn run_with_faults_and_recover(seed: u64, bug: InjectedBug) -> Result<World, String> {
    let mut world = World::new(seed, Policy::default());
    world.bug = bug;
    let zones = 1 + world.random.below(4);
    let nodes = 3 + world.random.below(6);
    for node in 0..nodes {
        world.add_node(&format!("z{}", node % zones));
    }
    let ranges = 5 + world.random.below(40) as usize;
    world.add_ranges(ranges, 3);
    world.policy.moves_per_node_max = 1 + world.random.below(4) as usize;
    world.faulty = true;
    for _ in 0..FAULT_ROUNDS {
        world.inject_faults();
        world.step();
        invariants::always(&world)?;
    }
    world.heal();
    let rounds = stability::converge(&mut world, ROUNDS_MAX)?;
    println!(
        "{} nodes, {} ranges: converged after {rounds} rounds, {} copies, {} transfers, {} splits, {} merges",
        world.nodes.len(),
        world.ranges.len(),
        world.copies,
        world.transfers,
        world.splits,
        world.merges,
    );
    stability::check(&mut world)?;
    zones::check(&world)?;
    if zones == 1 {
        even::check(&world)?;
    }
    disks::check(&world)?;
    Ok(world)
}

#[test]
fn random_faults_lose_no_data_and_the_cluster_recovers() {
    super::for_seeds(|seed| run_with_faults(seed, InjectedBug::None).unwrap());
}

/// A seed reproduces every step of every plan, and different seeds differ.
#[test]
fn a_seed_replays_exactly() {
    let history =
        |seed| run_with_faults_and_recover(seed, InjectedBug::None).unwrap().history.finish();
    let histories: Vec<_> = (0..3).map(history).collect();
    assert_eq!(histories, (0..3).map(history).collect::<Vec<_>>());
    assert!(histories[0] != histories[1] && histories[1] != histories[2]);
}
