//! Busy ranges that have all their replicas on the same three nodes, as after the splits of a hot span. The nodes
//! report only requests.

use super::invariants::{self, even, stability, zones};
use super::scale::ROUNDS_MAX;
use super::world::{ROUND, World};
use rangedb_planner::Policy;
use rangedb_types::{NodeId, Random as _};
use std::collections::BTreeMap;

const NODES: usize = 6;
/// Below the load at which a range is split.
const BUSY_READS: u64 = 2_000;
/// Rounds in a minute.
const MINUTE: u128 = 60_000 / ROUND.as_millis();

/// The busy ranges: one for each node of the cluster.
fn busy() -> impl Iterator<Item = usize> {
    (0..NODES).map(|number| number * NODES)
}

/// Even numbers of replicas and leaders. The busy ranges are on nodes 1 to 3, and node 1 leads them.
fn cluster(seed: u64, zones: [&str; NODES]) -> World {
    let mut world = World::new(seed, Policy::default());
    for zone in zones {
        world.add_node(zone);
    }
    world.add_ranges(20 * NODES, 3);
    for start in (NODES * NODES..20 * NODES).step_by(NODES) {
        let first = 1 + world.random.below(4) as usize;
        let second = first + 1 + world.random.below(5 - first as u64) as usize;
        for (leader, range) in world.ranges[start..start + NODES].iter_mut().enumerate() {
            for (replica, step) in range.descriptor.replicas.iter_mut().zip([0, first, second]) {
                replica.node_id = NodeId(((leader + step) % NODES) as u64 + 1);
            }
        }
    }
    world
}

/// Runs for some rounds, while the load of each busy range varies by a tenth.
fn run_with_noise(world: &mut World, rounds: u128) {
    for _ in 0..rounds {
        for index in busy() {
            world.ranges[index].reads = BUSY_READS * (90 + world.random.below(21)) / 100;
        }
        world.step();
        invariants::always(world).expect("the invariants hold");
    }
}

/// The load of the hottest node, in percent of the mean.
fn hottest_percent(world: &World) -> u64 {
    let mut load: BTreeMap<Option<NodeId>, u64> = BTreeMap::new();
    for range in &world.ranges {
        *load.entry(range.leader).or_default() += range.reads + range.writes;
    }
    load.values().max().expect("there are ranges") * 100 * NODES as u64 / load.values().sum::<u64>()
}

#[test]
fn a_lasting_load_moves_few_replicas_and_then_nothing_moves() {
    super::for_seeds(|seed| {
        let mut world = cluster(seed, [""; NODES]);
        run_with_noise(&mut world, MINUTE / 3);
        assert_eq!(world.copies, 0, "a peak moves no replica");
        assert!(hottest_percent(&world) > 150);
        run_with_noise(&mut world, MINUTE);
        let (copies, transfers) = (world.copies, world.transfers);
        println!("{copies} copies, {transfers} transfers, {} %", hottest_percent(&world));
        assert!((3..=6).contains(&copies), "three nodes need one each");
        assert!(hottest_percent(&world) < 125, "{:?}", world.plan().1.pending());
        even::check(&world).unwrap();
        run_with_noise(&mut world, MINUTE);
        assert_eq!((world.copies, world.transfers), (copies, transfers));
    });
}

#[test]
fn moves_for_load_keep_one_replica_in_each_zone() {
    super::for_seeds(|seed| {
        let mut world = cluster(seed, ["a", "b", "c", "a", "b", "c"]);
        stability::converge(&mut world, ROUNDS_MAX).unwrap();
        let before = world.copies;
        run_with_noise(&mut world, MINUTE);
        stability::converge(&mut world, ROUNDS_MAX).unwrap();
        stability::check(&mut world).unwrap();
        zones::check(&world).unwrap();
        assert!((1..=6).contains(&(world.copies - before)), "{}", world.copies - before);
    });
}
