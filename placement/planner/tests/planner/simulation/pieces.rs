//! Large ranges: they rest as few as the nodes need, and move in pieces.

use super::for_seeds;
use super::invariants::{self, CheckResult, disks, even_bytes, stability, tiers, zones};
use super::load::for_some_seeds;
use super::world::{ROUND, World};
use rangedb_planner::Policy;
use rangedb_types::{NodeId, Random as _, ReplicaRole, Tier};
use std::collections::BTreeSet;
use std::time::Duration;

const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;
const PIECE: u64 = 256 << 20;
const ROUNDS_MAX: usize = 3_000;

/// Nodes in `zones` zones, which hold ranges of one size in turn.
fn world_of(seed: u64, (nodes, zones): (u64, u64), ranges: usize, bytes: u64) -> World {
    let mut world = World::new(seed, Policy::with_pieces(PIECE));
    add_nodes(&mut world, nodes, zones);
    add_ranges(&mut world, ranges, bytes);
    world
}

fn add_nodes(world: &mut World, count: u64, zones: u64) -> Vec<NodeId> {
    (0..count).map(|node| world.add_node(&format!("z{}", node % zones))).collect()
}

fn add_ranges(world: &mut World, count: usize, bytes: u64) {
    world.add_ranges(count, 3);
    for range in &mut world.ranges {
        (range.size_bytes, range.reads, range.writes) = (bytes, 0, 0);
    }
}

fn drain(world: &mut World, node_id: NodeId) {
    let view = &mut world.nodes.get_mut(&node_id).expect("the node exists").view;
    (view.draining, view.accepts_replicas) = (true, false);
}

/// What a change has cost.
#[derive(Debug, PartialEq, Eq)]
struct Cost {
    splits: usize,
    sent_bytes: u64,
    ranges: usize,
}

/// Runs until nothing changes any more, and checks what must then hold.
fn settle(world: &mut World) -> Cost {
    (world.splits, world.sent_bytes) = (0, 0);
    let rounds = stability::converge(world, ROUNDS_MAX).expect("the plans converge");
    stability::check(world).expect("nothing changes afterwards");
    for check in [zones::check, tiers::check, disks::check] {
        check(world).expect("zones, tiers and disks hold");
    }
    assert!(world.snapshot_bytes_max <= world.policy.piece_bytes * 3 / 2, "a large range was sent");
    let cost =
        Cost { splits: world.splits, sent_bytes: world.sent_bytes, ranges: world.ranges.len() };
    println!("{rounds} rounds, {} GiB, {cost:?}", cost.sent_bytes / GIB);
    cost
}

#[test]
fn on_three_nodes_forty_ranges_become_one_within_a_minute() {
    for_seeds(|seed| {
        let mut world = world_of(seed, (3, 1), 40, PIECE);
        let rounds = stability::converge(&mut world, ROUNDS_MAX).unwrap();
        assert_eq!((world.ranges.len(), world.splits, world.copies), (1, 0, 0));
        assert!(ROUND * (rounds as u32) < Duration::from_secs(60), "{rounds} rounds");
        assert!(world.transfers < 40, "{} transfers", world.transfers);
    });
}

#[test]
fn a_range_splits_at_its_limit_and_the_halves_merge_only_well_below_it() {
    let mut world = world_of(1, (3, 1), 1, 64 * GIB);
    world.ranges[0].reads = 1_000_000;
    assert_eq!(settle(&mut world).ranges, 1);
    (world.ranges[0].size_bytes, world.ranges[0].reads) = (65 * GIB, 0);
    assert_eq!(settle(&mut world), Cost { splits: 1, sent_bytes: 0, ranges: 2 });
    for (half, ranges) in [(25 * GIB, 2), (24 * GIB, 1)] {
        world.ranges.iter_mut().for_each(|range| range.size_bytes = half);
        assert_eq!(settle(&mut world).ranges, ranges);
    }
}

/// Whatever the reason of a move: one cut, no needless copy, and one range in the end.
#[test]
fn pieces_follow_each_other_and_merge_again() {
    type Change = fn(&mut World);
    // Less than the nodes may differ by, so that only the change moves anything.
    const BYTES: u64 = 2 * GIB;
    let changes: [(&str, u64, Change); _] = [
        ("repair", 1, |world| world.kill_now(NodeId(1))),
        ("drain", 1, |world| drain(world, NodeId(1))),
        ("more replicas", 2, |world| world.policy.replication_factor = 5),
        ("zones", 2, |world| drop(add_nodes(world, 6, 3))),
        ("tier", 3, |world| {
            for node_id in add_nodes(world, 5, 1) {
                world.nodes.get_mut(&node_id).unwrap().view.tier = Tier::Cold;
            }
            world.ranges[0].tier = Some(Tier::Cold);
        }),
        ("region", 1, |world| {
            for node_id in add_nodes(world, 2, 1) {
                world.nodes.get_mut(&node_id).unwrap().view.preferred = true;
            }
        }),
        ("snapshot", 1, |world| {
            world.ranges[0].filled.pop_last();
        }),
    ];
    for_seeds(|seed| {
        for (name, copies, change) in changes {
            println!("{name}");
            let mut world = world_of(seed, (3, 1), 1, BYTES);
            world.policy.moves_per_node_max = 1 + seed as usize % 4;
            add_nodes(&mut world, 3, 1);
            assert_eq!(settle(&mut world), Cost { splits: 0, sent_bytes: 0, ranges: 1 });
            change(&mut world);
            assert_eq!(
                settle(&mut world),
                Cost { splits: 1, sent_bytes: copies * BYTES, ranges: 1 }
            );
            let leader = world.ranges[0].leader.unwrap();
            assert_eq!(world.nodes[&leader].view.preferred, name == "region");
        }
    });
}

#[test]
fn one_node_grows_to_three_and_then_to_nine_with_few_ranges() {
    for_seeds(|seed| {
        let mut world = world_of(seed, (1, 1), 1, 12 * GIB);
        add_nodes(&mut world, 2, 1);
        assert_eq!(settle(&mut world), Cost { splits: 1, sent_bytes: 24 * GIB, ranges: 1 });
        add_nodes(&mut world, 6, 1);
        assert_eq!(settle(&mut world), Cost { splits: 1, sent_bytes: 24 * GIB, ranges: 3 });
        even_bytes::check(&world).unwrap();
    });
}

#[test]
fn a_range_that_cannot_be_cut_is_repaired_whole_and_is_not_balanced() {
    let mut world = world_of(1, (3, 1), 1, 4 * GIB);
    world.cuts_fail = true;
    add_nodes(&mut world, 1, 1);
    (0..300).for_each(|_| _ = world.step());
    assert_eq!(world.copies, 0);
    world.kill_now(NodeId(1));
    (0..60).for_each(|_| _ = world.step());
    assert_eq!((world.copies, world.sent_bytes), (1, 4 * GIB));
    assert!(world.ranges[0].descriptor.replica_on(NodeId(1)).is_none());
}

#[test]
fn ranges_wait_for_a_dead_node_that_nothing_replaces() {
    let mut world = world_of(1, (3, 1), 4, GIB);
    world.kill_now(NodeId(3));
    assert_eq!(settle(&mut world), Cost { splits: 0, sent_bytes: 0, ranges: 4 });
    assert!(world.ranges.iter().all(|range| range.descriptor.epoch.version == 1));
    add_nodes(&mut world, 1, 1);
    assert_eq!(settle(&mut world), Cost { splits: 4, sent_bytes: 4 * GIB, ranges: 1 });
}

#[test]
fn bytes_even_out_on_nine_nodes_while_they_grow() {
    let mut world = world_of(1, (3, 3), 1, GIB);
    add_nodes(&mut world, 6, 3);
    // All keys arrive at the end.
    for _ in 0..20 {
        world.ranges.last_mut().unwrap().size_bytes += 3 * GIB;
        settle(&mut world);
        even_bytes::check(&world).unwrap();
    }
    assert!(world.ranges.len() <= 60, "{} ranges", world.ranges.len());
}

#[test]
fn a_disk_that_fills_gives_bytes_away_for_good() {
    for_seeds(|seed| {
        let mut world = World::new(seed, Policy::with_pieces(PIECE));
        world.disk_bytes = 100 * GIB;
        add_nodes(&mut world, 5, 1);
        add_ranges(&mut world, 5, 5 * GIB);
        settle(&mut world);
        world.nodes.get_mut(&NodeId(1)).unwrap().other_bytes = 84 * GIB;
        let cost = settle(&mut world);
        assert!(world.used_bytes()[&NodeId(1)] <= 90 * GIB, "{:?}", world.used_bytes());
        assert!(cost.sent_bytes <= 25 * GIB && cost.ranges <= 12, "{cost:?}");
    });
}

#[test]
fn a_hundred_nodes_keep_a_hundred_tebibytes_even() {
    // Larger pieces and more copies at once than by default, to need fewer rounds.
    let mut world = World::new(
        1,
        Policy { moves_per_node_max: 64, merges_max: 256, ..Policy::with_pieces(16 * GIB) },
    );
    world.disk_bytes = 5 * TIB;
    add_nodes(&mut world, 90, 3);
    add_ranges(&mut world, 200, TIB / 2);
    settle(&mut world);
    even_bytes::check(&world).unwrap();
    add_nodes(&mut world, 10, 3);
    let cost = settle(&mut world);
    assert!(cost.sent_bytes <= 33 * TIB, "{cost:?}");
    even_bytes::check(&world).unwrap();
    world.kill_now(NodeId(7));
    drain(&mut world, NodeId(50));
    world.fill_disk(NodeId(20));
    let cost = settle(&mut world);
    assert!(cost.sent_bytes <= 16 * TIB && cost.ranges <= 600, "{cost:?}");
    assert!(world.used_bytes()[&NodeId(20)] <= world.disk_bytes / 10 * 9);
    assert_eq!([7, 50].map(|node| world.used_bytes()[&NodeId(node)]), [0, 0]);
}

/// Adds hot and cold nodes in turn. Zone `z0` is the preferred region, and the other two zones share a region.
fn add_mixed_nodes(world: &mut World, count: u64) {
    for (index, node_id) in add_nodes(world, count, 3).into_iter().enumerate() {
        let view = &mut world.nodes.get_mut(&node_id).expect("it was added").view;
        (view.tier, view.preferred) = (Tier::ALL[index % 2], view.zone == "z0");
        view.region = if view.preferred { "r0" } else { "r1" }.to_owned();
    }
}

/// No disk is full, no replica is outside its tier, and every range has a voter in each zone, and so in each region.
fn check_places(world: &World) -> CheckResult {
    for range in &world.ranges {
        let replicas = || range.descriptor.replicas.iter();
        if replicas().any(|it| Some(world.nodes[&it.node_id].view.tier) != range.tier) {
            return Err(format!("a replica is outside its tier: {:?}", range.descriptor));
        }
        let voters = replicas().filter(|it| it.role != ReplicaRole::Learner);
        let zones: BTreeSet<_> = voters.map(|it| &world.nodes[&it.node_id].view.zone).collect();
        if zones.len() < 3 {
            return Err(format!("voters only in the zones {zones:?}: {:?}", range.descriptor));
        }
    }
    disks::check(world)
}

/// Returns the bytes sent. Leaders are checked only at rest: while the replica in the preferred region moves, another
/// region leads.
fn settle_in_places(world: &mut World, what: &str) -> u64 {
    stability::converge_checking(world, ROUNDS_MAX, check_places).expect(what);
    let sent_bytes = world.sent_bytes;
    println!("{what}: {} GiB sent", sent_bytes / GIB);
    assert_eq!(settle(world).sent_bytes, 0, "{what}");
    even_bytes::check(world).expect(what);
    let mut leaders = world.ranges.iter().map(|range| range.leader.expect("it has a leader"));
    assert!(leaders.all(|it| world.nodes[&it].view.preferred), "{what}: led outside the region");
    sent_bytes
}

/// `first` is a multiple of six, so that each zone begins with equally many nodes of each tier.
fn grow_and_lose_a_node(seed: u64, [first, added]: [u64; 2], tebibytes: u64) {
    let bytes = TIB * tebibytes;
    let mut world = World::new(seed, Policy { merges_max: 256, ..Policy::with_pieces(16 * GIB) });
    // Three replicas fill half of the first disks.
    world.disk_bytes = 6 * bytes / first;
    add_mixed_nodes(&mut world, first);
    add_ranges(&mut world, 2 * first as usize, bytes / (2 * first));
    for (range, index) in world.ranges.iter_mut().zip(0_u64..) {
        range.tier = Some(Tier::ALL[index as usize % 2]);
        // Every second node is in the same tier, and in another zone.
        for (replica, offset) in range.descriptor.replicas.iter_mut().zip([0, 2, 4]) {
            replica.node_id = NodeId(1 + (index + offset) % first);
        }
    }
    settle_in_places(&mut world, "at the start");
    add_mixed_nodes(&mut world, added);
    assert!(settle_in_places(&mut world, "after nodes were added") >= 2 * TIB);
    // Each of the first three nodes has an added one in its zone and tier.
    let lost = NodeId(1 + seed % 3);
    world.kill_now(lost);
    settle_in_places(&mut world, "after a node was lost");
    assert_eq!(world.used_bytes()[&lost], 0);
}

#[test]
fn zones_tiers_and_regions_hold_while_terabytes_move_on_nine_nodes() {
    for_some_seeds(|seed| grow_and_lose_a_node(seed, [6, 3], 20));
}

#[test]
fn zones_tiers_and_regions_hold_while_terabytes_move_on_a_hundred_nodes() {
    let tebibytes = if std::env::var_os("RANGEDB_SIM_RANGES").is_some() { 100 } else { 20 };
    for_some_seeds(|seed| grow_and_lose_a_node(seed, [90, 10], tebibytes));
}

#[test]
fn pieces_move_amid_faults_and_changes_of_the_planner() {
    for_seeds(|seed| {
        let mut world = World::new(seed, Policy::with_pieces(64 << 20));
        let (nodes, zones) = (3 + world.random.below(6), 1 + world.random.below(4));
        add_nodes(&mut world, nodes, zones);
        add_ranges(&mut world, 2, GIB);
        world.faulty = true;
        for _ in 0..100 {
            // The sizes of the faults would grow with the number of pieces.
            let sizes: Vec<_> = world.ranges.iter().map(|range| range.size_bytes).collect();
            world.inject_faults();
            world.ranges.iter_mut().zip(sizes).for_each(|(range, bytes)| range.size_bytes = bytes);
            if world.one_in(30) {
                world.planner = Default::default();
            }
            world.step();
            invariants::always(&world).unwrap();
        }
        world.heal();
        world.snapshot_bytes_max = 0;
        world.ranges.iter_mut().for_each(|range| (range.reads, range.writes) = (0, 0));
        settle(&mut world);
        if zones == 1 {
            even_bytes::check(&world).unwrap();
        }
    });
}
