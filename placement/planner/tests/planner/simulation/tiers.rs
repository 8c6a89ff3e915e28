//! Clusters with hot and cold nodes.

use super::invariants::{self, CheckResult, stability, tiers, zones};
use super::world::{InjectedBug, World};
use rangedb_planner::Policy;
use rangedb_types::{NodeId, Random as _, Tier};
use std::time::Duration;

const FAULT_ROUNDS: usize = 150;
const ROUNDS_MAX: usize = 3_000;

/// Hot ranges on the hot nodes. The nodes of each tier are in the zones in turn.
fn world(seed: u64, [hot, cold, zones]: [u64; 3], ranges: usize) -> World {
    let mut world = World::new(seed, Policy::default());
    for node in 0..hot {
        world.add_node(&format!("z{}", node % zones));
    }
    world.add_ranges(ranges, 3);
    for node in 0..cold {
        let node_id = world.add_node(&format!("z{}", node % zones));
        world.nodes.get_mut(&node_id).expect("it was added").view.tier = Tier::Cold;
    }
    world
}

fn settle(world: &mut World) -> CheckResult {
    stability::converge(world, ROUNDS_MAX)?;
    stability::check(world)?;
    zones::check(world)?;
    tiers::check(world)
}

/// The numbers of replicas and leaders of each node in a tier.
fn counts(world: &World, tier: Tier) -> Vec<(usize, usize)> {
    let count = |node_id: NodeId| {
        let replicas = world.ranges.iter().filter(|it| it.descriptor.replica_on(node_id).is_some());
        (replicas.count(), world.ranges.iter().filter(|it| it.leader == Some(node_id)).count())
    };
    let nodes = world.nodes.values().filter(|node| node.view.tier == tier && !node.dead);
    nodes.map(|node| count(node.view.node_id)).collect()
}

fn replicas(world: &World, tier: Tier) -> usize {
    counts(world, tier).iter().map(|(replicas, _)| replicas).sum()
}

fn run_with_faults(seed: u64, bug: InjectedBug) -> CheckResult {
    let mut world = world(seed, [3 + seed % 3, 1 + seed % 5, 1 + seed % 4], 20);
    (world.bug, world.faulty) = (bug, true);
    for _ in 0..FAULT_ROUNDS {
        if world.one_in(3) {
            let index = world.random.below(world.ranges.len() as u64) as usize;
            let tiers = [Some(Tier::Cold), Some(Tier::Cold), Some(Tier::Hot), None];
            world.ranges[index].tier = tiers[world.random.below(4) as usize];
        }
        world.inject_faults();
        world.step();
        invariants::always(&world)?;
    }
    world.heal();
    settle(&mut world)
}

#[test]
fn after_random_faults_and_changes_of_tiers_every_range_is_as_far_in_its_tier_as_zones_allow() {
    super::for_seeds(|seed| run_with_faults(seed, InjectedBug::None).unwrap());
}

#[test]
fn hidden_tiers_are_detected() {
    let mut failures =
        (0..10).filter_map(|seed| run_with_faults(seed, InjectedBug::TiersAreHidden).err());
    assert!(failures.any(|why| why.contains("could replace node")));
}

#[test]
fn each_tier_is_balanced_by_itself_and_few_copies_are_wasted() {
    super::for_seeds(|seed| {
        let mut world = world(seed, [6, 4, 1], 60);
        for node in world.nodes.values_mut() {
            let is_cold = node.view.tier == Tier::Cold;
            node.view.disk_sync = Duration::from_millis(if is_cold { 200 } else { 1 });
        }
        world.ranges[12..].iter_mut().for_each(|range| range.tier = Some(Tier::Cold));
        settle(&mut world).unwrap();
        for (tier, replicas, leaders) in [(Tier::Hot, 6, 2), (Tier::Cold, 36, 12)] {
            let counts = counts(&world, tier);
            let is_even =
                |it: &(usize, usize)| it.0.abs_diff(replicas) <= 2 && it.1.abs_diff(leaders) <= 1;
            assert!(counts.iter().all(is_even), "{tier}: {counts:?}");
        }
        invariants::few_moves::check(&world, world.copies, 3 * 48).unwrap();
    });
}

#[test]
fn small_neighbours_of_different_tiers_are_not_merged() {
    let mut world = world(1, [3, 3, 1], 8);
    for (index, range) in world.ranges.iter_mut().enumerate() {
        (range.size_bytes, range.tier) = (1 << 20, Some(Tier::ALL[index / 4]));
    }
    settle(&mut world).unwrap();
    let tiers: Vec<_> = world.ranges.iter().map(|range| range.tier).collect();
    assert_eq!(tiers, Tier::ALL.map(Some));
    assert_eq!((replicas(&world, Tier::Hot), replicas(&world, Tier::Cold)), (3, 3));
}

#[test]
fn repair_comes_before_the_tier_and_a_new_leader_of_placement_moves_nothing() {
    super::for_seeds(|seed| {
        let mut world = world(seed, [3, 3, 1], 10);
        for range in &mut world.ranges {
            (range.tier, range.reads, range.writes) = (Some(Tier::Cold), 0, 0);
        }
        settle(&mut world).unwrap();
        for (dead, cold) in [(6, 20), (5, 10)] {
            world.kill_now(NodeId(dead));
            settle(&mut world).unwrap();
            assert_eq!(
                (replicas(&world, Tier::Hot), replicas(&world, Tier::Cold)),
                (30 - cold, cold)
            );
        }
        let explanation = world.plan().1;
        assert_eq!((explanation.misplaced.ranges, explanation.misplaced.blocked), (10, 10));
        assert!(explanation.pending()[0].contains("no further cold node"), "{explanation:?}");
        world.ranges.iter_mut().for_each(|range| range.tier = None);
        let copies = world.copies;
        settle(&mut world).unwrap();
        assert_eq!(world.copies, copies);
    });
}

#[test]
fn zones_come_before_the_tier_and_hot_nodes_lead_hot_ranges() {
    let mut world = world(1, [3, 3, 3], 9);
    for node in world.nodes.values_mut().filter(|node| node.view.tier == Tier::Cold) {
        node.view.zone = "z0".to_owned();
    }
    world.ranges[0].tier = Some(Tier::Cold);
    settle(&mut world).unwrap();
    assert_eq!(replicas(&world, Tier::Cold), 1);
    assert!(world.plan().1.pending()[0].contains("zones or racks"));
    world.ranges[0].tier = Some(Tier::Hot);
    world.kill_now(NodeId(1));
    settle(&mut world).unwrap();
    assert_eq!(replicas(&world, Tier::Cold), 9);
    assert!(counts(&world, Tier::Cold).iter().all(|(_, leaders)| *leaders == 0));
}
