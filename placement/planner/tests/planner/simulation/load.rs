//! Placement by load on 3, 9 and 100 nodes, under clients that saturate the fullest node.

use super::invariants::{self, tiers, zones};
use super::traffic::Operation::{AnyTransfer, Get, NearTransfer, Put, Scan};
use super::traffic::{Keys, Operation, Traffic, key};
use super::world::{DISK_BYTES, World};
use rangedb_planner::{Planner, Policy};
use rangedb_types::{NodeId, Tier};
use std::cell::Cell;
use std::collections::BTreeSet;

/// These runs are long: one seed in so many is used.
const SEED_STEP: u64 = 20;

pub fn for_some_seeds(run: impl Fn(u64)) {
    super::for_seeds(|seed| {
        if seed.is_multiple_of(SEED_STEP) {
            run(seed)
        }
    });
}

fn for_sizes(run: impl Fn(u64, usize)) {
    for_some_seeds(|seed| [3, 9, 100].into_iter().for_each(|nodes| run(seed, nodes)));
}

/// Nodes in three zones, with one small range or several large ones. Placement's leader is beside node 1.
pub fn cluster(seed: u64, [nodes, ranges]: [usize; 2], operation: Operation, keys: Keys) -> World {
    let mut world =
        World::new(seed, Policy { split_requests_per_second: 25_000, ..Policy::default() });
    grow(&mut world, nodes);
    world.nodes.get_mut(&NodeId(1)).expect("there is a node").view.is_beside_placement = true;
    world.add_ranges(ranges, 3);
    for index in 1..ranges {
        let bound = key(index as f64 / ranges as f64);
        world.ranges[index - 1].descriptor.span.end.clone_from(&bound);
        world.ranges[index].descriptor.span.start = bound;
    }
    if let [only] = &mut world.ranges[..] {
        only.size_bytes = 5 << 20;
    }
    world.traffic = Some(Traffic::new(seed, operation, keys));
    world
}

pub fn grow(world: &mut World, nodes: usize) {
    for node in world.nodes.len()..nodes {
        world.add_node(&format!("z{}", node % 3));
    }
}

pub fn traffic(world: &mut World) -> &mut Traffic {
    world.traffic.as_mut().expect("there is traffic")
}

/// Returns the second of the last operator, or 0.
pub fn run(world: &mut World, seconds: u64) -> u64 {
    let mut last = 0;
    for round in 0..2 * seconds {
        if world.step() > 0 {
            last = round / 2 + 1;
            invariants::always(world).expect("the invariants hold");
        }
    }
    last
}

/// Checks that all changes end within five minutes. Returns the operations a second.
fn settle(world: &mut World) -> f64 {
    settle_within(world, 300)
}

fn settle_within(world: &mut World, seconds: u64) -> f64 {
    let last = run(world, seconds + 180);
    let Traffic { operation, keys, rate, .. } = *traffic(world);
    let (nodes, ranges, copies) = (world.nodes.len(), world.ranges.len(), world.copies);
    println!(
        "{nodes} nodes, {operation:?}, {keys:?}: {rate:.0}/s, {ranges} ranges, {copies} copies, {last} s"
    );
    assert!(last <= seconds, "a change after {last} s");
    zones::check(world).expect("the zones hold");
    rate
}

fn first_rate(world: &mut World) -> f64 {
    run(world, 1);
    traffic(world).rate
}

fn run_until_split(world: &mut World) {
    let has_split = (0..240).any(|_| world.step() > 0 && world.splits > 0);
    assert!(has_split);
}

fn used_nodes(world: &World) -> usize {
    let replicas = world.ranges.iter().flat_map(|range| &range.descriptor.replicas);
    replicas.map(|replica| replica.node_id).collect::<BTreeSet<_>>().len()
}

#[test]
fn nine_nodes_serve_twice_as_much_as_three_whether_they_join_at_once_or_not() {
    for_some_seeds(|seed| {
        for (operation, ranges) in [(Put, 3), (Get, 9), (NearTransfer, 3), (Scan, 9)] {
            for (first, following) in [(3, 0.0), (3, 1.0), (6, 0.7), (8, 0.7)] {
                let mut world = cluster(seed, [3, 1], operation, Keys::Uniform);
                traffic(&mut world).following = following;
                let (unsplit, three) = (first_rate(&mut world), settle(&mut world));
                assert!(three >= unsplit && world.ranges.len() == ranges / 3);
                grow(&mut world, first);
                run(&mut world, 120);
                grow(&mut world, 9);
                assert!(settle(&mut world) >= 2.0 * three);
                assert_eq!(used_nodes(&world), 9);
                assert!(first == 8 || world.ranges.len() == ranges);
                let placement_leads = world.ranges.iter().any(|it| it.leader == Some(NodeId(1)));
                assert!(first > 3 || placement_leads == (ranges == 9));
            }
        }
    });
}

#[test]
fn one_more_node_among_many_busy_ones_does_not_stay_empty() {
    let mut world = cluster(1, [18, 360], Put, Keys::Uniform);
    run(&mut world, 15);
    grow(&mut world, 19);
    run(&mut world, 75);
    let held = world.ranges.iter().filter_map(|it| it.descriptor.replica_on(NodeId(19))).count();
    assert!(held >= 15, "{held} replicas");
}

#[test]
fn six_nodes_share_all_but_transfers_between_any_keys() {
    for_some_seeds(|seed| {
        for (operation, ranges, gain) in [(Put, 2, 1.4), (Get, 6, 1.4), (AnyTransfer, 1, 0.99)] {
            let mut world = cluster(seed, [3, 1], operation, Keys::Uniform);
            let three = settle(&mut world);
            grow(&mut world, 6);
            assert!(settle(&mut world) >= gain * three);
            assert_eq!((world.ranges.len(), used_nodes(&world)), (ranges, 6.min(3 * ranges)));
        }
    });
}

#[test]
fn each_workload_gets_its_layout_after_any_other() {
    for_some_seeds(|seed| {
        let mut world = cluster(seed, [9, 1], AnyTransfer, Keys::Uniform);
        let (any, put, scan) = ((AnyTransfer, 1), (Put, 3), (Scan, 9));
        for (operation, ranges) in
            [any, put, scan, put, any, scan, (Get, 9), any, (NearTransfer, 3)]
        {
            traffic(&mut world).operation = operation;
            settle(&mut world);
            assert_eq!((world.ranges.len(), used_nodes(&world)), (ranges, 9.min(3 * ranges)));
            world.planner = Planner::default();
            assert_eq!(run(&mut world, 60), 0, "a new leader of placement keeps the layout");
        }
    });
}

#[test]
fn a_steady_load_ends_all_changes_and_ranges_merge_when_it_has_gone() {
    for_sizes(|seed, nodes| {
        for keys in [Keys::Uniform, Keys::Skewed, Keys::Hot(0.5), Keys::Hot(1.0)] {
            // On 100 nodes, further seeds take turns.
            let operations = if nodes < 100 {
                &[Put, Scan][..]
            } else {
                &[[Put, Scan][(seed / SEED_STEP % 2) as usize]]
            };
            for &operation in operations {
                let mut world = cluster(seed, [nodes, 1], operation, keys);
                let before = first_rate(&mut world);
                let gain = settle(&mut world) / before;
                let is_divisible = !matches!(keys, Keys::Hot(_));
                assert!(
                    gain >= if is_divisible { nodes as f64 / 5.0 } else { 0.0 }.max(0.99),
                    "{gain}"
                );
                assert!(keys != Keys::Hot(1.0) || world.splits + world.copies == 0);
                traffic(&mut world).rate_max = 0.0;
                let has_merged = (0..90).any(|_| {
                    run(&mut world, 10);
                    world.ranges.len() == 1
                });
                assert!(has_merged, "{} ranges", world.ranges.len());
            }
        }
    });
}

#[test]
fn ranges_merge_if_the_load_becomes_light_in_the_middle_of_a_layout() {
    for_some_seeds(|seed| {
        let mut world = cluster(seed, [9, 1], Put, Keys::Uniform);
        run_until_split(&mut world);
        traffic(&mut world).rate_max = 20.0;
        run(&mut world, 480);
        assert_eq!(world.ranges.len(), 1);
    });
}

#[test]
fn a_skewed_load_on_large_ranges_is_spread() {
    for_sizes(|seed, nodes| {
        let mut world = cluster(seed, [nodes, nodes + 6], Scan, Keys::Skewed);
        let before = first_rate(&mut world);
        // After each layout the clients saturate the next nodes. On 100 nodes, six layouts in a row can each gain.
        let seconds = if nodes < 100 { 300 } else { 420 };
        assert!(settle_within(&mut world, seconds) > 1.2 * before);
    });
}

#[test]
fn ascending_and_moving_keys_leave_few_ranges() {
    for_sizes(|seed, nodes| {
        for (keys, ranges_max) in [(Keys::Ascending, 1), (Keys::Moving, 4 * nodes)] {
            let mut world = cluster(seed, [nodes, 1], if nodes == 3 { Scan } else { Put }, keys);
            for _ in 0..120 {
                run(&mut world, 10);
                assert!(
                    world.ranges.len() <= ranges_max.min(100),
                    "{keys:?}: {}",
                    world.ranges.len()
                );
            }
        }
    });
}

#[test]
fn nothing_is_split_on_exhausted_processors_or_against_the_setting() {
    for_sizes(|seed, nodes| {
        for is_contended in [true, false] {
            let mut world = cluster(seed, [nodes, 1], Scan, Keys::Uniform);
            traffic(&mut world).is_contended = is_contended;
            world.policy.layouts_change_bounds = is_contended;
            assert_eq!(run(&mut world, 300), 0);
            assert_eq!((world.splits, world.copies), (0, 0));
        }
    });
}

#[test]
fn small_busy_ranges_merge_if_splits_by_load_are_turned_off() {
    let mut world = cluster(1, [9, 1], Put, Keys::Uniform);
    run(&mut world, 90);
    assert_eq!(world.ranges.len(), 3);
    (world.policy.split_requests_per_second, world.policy.layouts_change_bounds) = (0, false);
    settle(&mut world);
    assert_eq!(world.ranges.len(), 1);
}

#[test]
fn load_moves_to_well_filled_disks_but_not_to_nearly_full_ones() {
    for (percent, nodes) in [(81, 9), (89, 3)] {
        let mut world = cluster(1, [9, 1], Put, Keys::Uniform);
        world.nodes.values_mut().for_each(|node| node.other_bytes = DISK_BYTES / 100 * percent);
        settle(&mut world);
        assert_eq!(used_nodes(&world), nodes);
    }
}

#[test]
fn load_never_leaves_its_tier_or_the_preferred_region() {
    for_sizes(|seed, nodes| {
        let mut world = cluster(seed, [nodes, 1], Put, Keys::Uniform);
        for (index, node) in world.nodes.values_mut().enumerate() {
            node.view.region.clone_from(&node.view.zone);
            node.view.preferred = index % 3 == 1;
            node.view.tier = if index % 9 < 6 { Tier::Hot } else { Tier::Cold };
        }
        for _ in 0..300 {
            run(&mut world, 1);
            tiers::check(&world).unwrap();
        }
        assert_eq!(run(&mut world, 60), 0);
        zones::check(&world).unwrap();
        assert!(world.ranges.iter().all(|it| world.nodes[&it.leader.unwrap()].view.preferred));
        assert_eq!(world.ranges.len() > 1, nodes > 3);
    });
}

#[test]
fn a_move_to_another_tier_does_not_wait_for_a_layout() {
    for_some_seeds(|seed| {
        let mut world = cluster(seed, [6, 1], Scan, Keys::Uniform);
        world.nodes.values_mut().skip(3).for_each(|node| node.view.tier = Tier::Cold);
        run_until_split(&mut world);
        world.ranges.iter_mut().for_each(|range| range.tier = Some(Tier::Cold));
        run(&mut world, 90);
        tiers::check(&world).unwrap();
    });
}

#[test]
fn a_repair_is_as_fast_in_the_middle_of_a_layout_as_without_load() {
    let sums = Cell::new([0, 0]);
    for_sizes(|seed, nodes| {
        let [idle, busy] = [0.0, 1e6].map(|rate_max| {
            let mut world = cluster(seed, [nodes.max(4), 6 * nodes], Scan, Keys::Skewed);
            traffic(&mut world).rate_max = rate_max;
            run(&mut world, 34);
            let node = world.nodes.get_mut(&NodeId(2)).unwrap();
            node.offline_since = Some(world.round);
            let is_repaired = |_: &u64| {
                run(&mut world, 1);
                world.ranges.iter().all(|range| range.descriptor.replica_on(NodeId(2)).is_none())
            };
            (1..300).find(is_repaired).expect("the repair ends")
        });
        // The time of a copy is random, and the slowest of them counts.
        assert!(busy <= idle + 15, "{nodes} nodes: {busy} s against {idle} s");
        let [idle_sum, busy_sum] = sums.get();
        sums.set([idle_sum + idle, busy_sum + busy]);
    });
    let [idle, busy] = sums.get();
    assert!(10 * busy <= 11 * idle, "all repairs take {busy} s against {idle} s");
}

#[test]
fn lost_commands_old_views_and_new_leaders_of_placement_only_delay_a_layout() {
    for_some_seeds(|seed| {
        let mut world = cluster(seed, [9, 1], Scan, Keys::Uniform);
        world.faulty = true;
        for (seconds, operation) in (34..50).zip([Scan, Put, AnyTransfer].into_iter().cycle()) {
            (world.planner, traffic(&mut world).operation) = (Planner::default(), operation);
            run(&mut world, seconds);
        }
        settle(&mut world);
        assert_eq!(used_nodes(&world), 9);
    });
}
