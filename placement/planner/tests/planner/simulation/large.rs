//! Hundreds of nodes. `make sim` runs it with a hundred thousand ranges.

#![allow(clippy::disallowed_methods, reason = "tests use the real machine")]

use super::invariants::{disks, even, few_moves, stability, zones};
use super::scale::{ROUNDS_MAX, needed};
use super::world::World;
use rangedb_planner::{Policy, plan};
use rangedb_types::{NodeId, Random as _};
use std::time::Instant;

const NODES: usize = 300;
const RANGES: usize = 2_000;
/// Higher than in a real cluster, to need fewer rounds.
const MOVES_PER_NODE: usize = 64;

fn large_world(policy: Policy) -> World {
    let asked = std::env::var("RANGEDB_SIM_RANGES").ok();
    let ranges = asked.map_or(RANGES, |text| text.parse().expect("a number is expected"));
    let mut world = World::new(1, policy);
    for node in 0..NODES {
        world.add_node(&format!("z{}", node % 3));
    }
    world.add_ranges(ranges, 3);
    world
}

/// Runs until the cluster has converged; returns the number of copies made.
fn settle(world: &mut World, what: &str) -> Result<usize, String> {
    let (begun, copies, transfers) = (Instant::now(), world.copies, world.transfers);
    let rounds = stability::converge(world, ROUNDS_MAX)?;
    stability::check(world)?;
    zones::check(world)?;
    disks::check(world)?;
    let (copies, transfers) = (world.copies - copies, world.transfers - transfers);
    let seconds = begun.elapsed().as_secs_f64();
    println!("{what}: {rounds} rounds, {copies} copies, {transfers} transfers, {seconds:.1} s");
    Ok(copies)
}

/// Applies `take` to random nodes that may fail or drain without the loss of a majority.
fn some_nodes(world: &mut World, count: usize, mut take: impl FnMut(&mut World, NodeId)) {
    let mut taken = 0;
    while taken < count {
        let node_id = NodeId(1 + world.random.below(NODES as u64));
        let node = &world.nodes[&node_id];
        if !node.dead && !node.view.draining && world.can_lose(node_id) {
            take(world, node_id);
            taken += 1;
        }
    }
}

#[test]
fn a_large_cluster_converges_after_every_change() {
    let mut world = large_world(Policy { moves_per_node_max: MOVES_PER_NODE, ..Policy::default() });
    let replicas = world.ranges.len() * 3;
    settle(&mut world, "begun").unwrap();
    for node in 0..30 {
        world.add_node(&format!("z{}", node % 3));
    }
    let copies = settle(&mut world, "30 nodes more").unwrap();
    few_moves::check(&world, copies, needed(replicas, NODES, 30)).unwrap();
    even::check(&world).unwrap();
    some_nodes(&mut world, 12, World::kill_now);
    let lost = |world: &World| -> usize {
        let replicas = world.ranges.iter().flat_map(|range| &range.descriptor.replicas);
        replicas.filter(|replica| world.is_dead(replica.node_id)).count()
    };
    let needed = lost(&world);
    let copies = settle(&mut world, "12 nodes lost").unwrap();
    few_moves::check(&world, copies, needed).unwrap();
    assert_eq!(lost(&world), 0);
    even::check(&world).unwrap();
    some_nodes(&mut world, 12, |world, node_id| {
        let view = &mut world.nodes.get_mut(&node_id).unwrap().view;
        (view.draining, view.accepts_replicas) = (true, false);
    });
    settle(&mut world, "12 nodes drained").unwrap();
    even::check(&world).unwrap();
    for range in &world.ranges {
        let draining = |node_id: NodeId| world.nodes[&node_id].view.draining;
        assert!(!range.descriptor.replicas.iter().any(|replica| draining(replica.node_id)));
    }
    for index in 0..20 {
        let hot = index * world.ranges.len() / 20;
        world.ranges[hot].reads = 40_000;
    }
    settle(&mut world, "20 hot ranges").unwrap();
    world.policy.merge_size_bytes = 0;
    let mut loads = std::collections::BTreeMap::<_, u64>::new();
    for range in &mut world.ranges {
        *loads.entry(range.leader).or_default() += range.reads;
        (range.reads, range.writes) = (0, 0);
    }
    let mean = loads.values().sum::<u64>() / loads.len() as u64;
    assert!(loads.values().all(|load| *load <= 2 * mean), "{mean}: {loads:?}");
    // Load comes before even numbers of leaders, until it has been gone for two minutes.
    world.round += 240;
    settle(&mut world, "the load has gone").unwrap();
    even::check(&world).unwrap();
    some_nodes(&mut world, 12, World::fill_disk);
    settle(&mut world, "12 disks full").unwrap();
}

/// Plans in every kind of emergency, and prints how long a plan takes.
#[test]
fn large_clusters_are_planned() {
    let mut world = large_world(Policy::default());
    let timed = |world: &World, what: &str| {
        let view = world.view();
        let begun = Instant::now();
        let (operators, _) = plan(&view, &world.policy, 1);
        println!("{what}: {} steps in {:?}", operators.len(), begun.elapsed());
        operators.len()
    };
    timed(&world, "even");
    for _ in 0..30 {
        world.add_node("z1");
    }
    assert!(timed(&world, "30 nodes more") > 0);
    for node_id in 1..=20 {
        world.nodes.get_mut(&NodeId(node_id)).unwrap().offline_since = Some(0);
    }
    assert!(timed(&world, "20 nodes lost") > 0);
    for node_id in 21..=40 {
        let view = &mut world.nodes.get_mut(&NodeId(node_id)).unwrap().view;
        (view.draining, view.accepts_replicas) = (true, false);
    }
    assert!(timed(&world, "20 nodes draining") > 0);
    world.policy.replication_factor = 5;
    assert!(timed(&world, "two replicas more") > 0);
    for range in &mut world.ranges {
        range.size_bytes = 1;
    }
    assert!(timed(&world, "all small") > 0);
}
