//! Layouts of gigabytes, with the default policy: no set rate splits a range.

use super::invariants::zones;
use super::load::{cluster, for_some_seeds, grow, run, traffic};
use super::traffic::Operation::{AnyTransfer, Get, NearTransfer, Put, Scan};
use super::traffic::{Keys, Operation};
use super::world::World;
use rangedb_planner::{Planner, Policy};
use rangedb_types::NodeId;
use std::collections::BTreeSet;

const GIB: u64 = 1 << 30;
const PIECE: u64 = 256 << 20;

/// One range on the first three nodes.
fn one_range(seed: u64, nodes: usize, bytes: u64, operation: Operation) -> World {
    let mut world = cluster(seed, [nodes, 1], operation, Keys::Uniform);
    world.policy = Policy::with_pieces(PIECE);
    world.ranges[0].size_bytes = bytes;
    world
}

/// Runs for some seconds. Returns the number of layouts that were chosen.
fn count_layouts(world: &mut World, seconds: u64) -> usize {
    let is_chosen = |_: &u64| {
        world.step();
        world.planner.decisions().iter().any(|it| it.text.starts_with("the layout changes"))
    };
    (0..2 * seconds).filter(is_chosen).count()
}

fn run_until_copying(world: &mut World) {
    let has_begun = (0..240).any(|_| world.step() > 0 && world.copies > 0);
    assert!(has_begun);
}

/// Checks that nothing changes any more, and that nine nodes are three disjoint groups with so many ranges each.
fn check_three_groups(world: &mut World, ranges_of_group: usize) {
    assert_eq!(run(world, 120), 0, "the layout still changes");
    let nodes = |index: usize| -> BTreeSet<_> {
        world.ranges[index].descriptor.replicas.iter().map(|it| it.node_id).collect()
    };
    let groups: Vec<_> = (0..world.ranges.len()).map(nodes).collect();
    let leaders: BTreeSet<_> = world.ranges.iter().map(|it| it.leader).collect();
    assert_eq!([groups.len(), leaders.len()], [3 * ranges_of_group; 2], "{groups:?}");
    assert_eq!(groups.iter().collect::<BTreeSet<_>>().len(), 3, "{groups:?}");
    assert_eq!(groups.iter().flatten().collect::<BTreeSet<_>>().len(), 9, "{groups:?}");
    assert!(world.snapshot_bytes_max <= PIECE * 3 / 2, "a large range was sent");
    zones::check(world).expect("the zones hold");
}

#[test]
fn puts_and_gets_form_three_groups_when_six_nodes_join_under_load() {
    for_some_seeds(|seed| {
        for (operation, ranges_of_group) in [(Put, 1), (Get, 3)] {
            let mut world = one_range(seed, 3, 4 * GIB, operation);
            traffic(&mut world).following = 1.0;
            run(&mut world, 120);
            let three = traffic(&mut world).rate;
            grow(&mut world, 9);
            assert_eq!(count_layouts(&mut world, 180), 1, "{operation:?}");
            check_three_groups(&mut world, ranges_of_group);
            assert!(world.sent_bytes <= 9 * GIB, "{} bytes", world.sent_bytes);
            let gain = traffic(&mut world).rate / three;
            assert!(gain >= 2.4, "{operation:?}: {gain}");
        }
    });
}

#[test]
fn nodes_that_are_away_for_seconds_only_delay_the_groups() {
    for_some_seeds(|seed| {
        for (operation, ranges_of_group) in [(Put, 1), (Get, 3)] {
            let mut world = one_range(seed, 3, 4 * GIB, operation);
            traffic(&mut world).following = 1.0;
            run(&mut world, 120);
            grow(&mut world, 9);
            // A copy that ends during an absence would replace the absent node.
            world.copy_rounds = Some(60);
            assert!((0..120).any(|_| count_layouts(&mut world, 1) > 0));
            let mut layouts = 0;
            for node_id in [1, 4, 7].map(NodeId) {
                world.take_offline(node_id);
                layouts += count_layouts(&mut world, 5);
                world.bring_online(node_id);
                layouts += count_layouts(&mut world, 2);
            }
            assert_eq!(layouts + count_layouts(&mut world, 900), 0, "{operation:?}");
            check_three_groups(&mut world, ranges_of_group);
        }
    });
}

/// The balancing of bytes has begun when the load is measured, or has ended.
#[test]
fn puts_and_gets_form_three_groups_on_nine_nodes_that_were_idle() {
    for_some_seeds(|seed| {
        for (operation, ranges_of_group) in [(Put, 1), (Get, 3)] {
            for idle_seconds in [0, 120] {
                let mut world = one_range(seed, 9, 4 * GIB, operation);
                traffic(&mut world).rate_max = 0.0;
                run(&mut world, idle_seconds);
                traffic(&mut world).rate_max = 2e5;
                run(&mut world, 300);
                check_three_groups(&mut world, ranges_of_group);
                assert!(world.sent_bytes <= 18 * GIB, "{} bytes", world.sent_bytes);
            }
        }
    });
}

#[test]
fn groups_stay_for_gets_and_puts_and_join_for_transfers() {
    for_some_seeds(|seed| {
        let mut world = one_range(seed, 3, 4 * GIB, Put);
        run(&mut world, 60);
        grow(&mut world, 9);
        run(&mut world, 180);
        let sent_bytes = world.sent_bytes;
        for (operation, ranges_of_group) in [(Get, 3), (Put, 1)] {
            traffic(&mut world).operation = operation;
            run(&mut world, 120);
            check_three_groups(&mut world, ranges_of_group);
            world.planner = Planner::default();
            assert_eq!(run(&mut world, 60), 0, "a new leader of placement keeps the layout");
        }
        assert!(world.sent_bytes - sent_bytes < GIB, "only a bound may shift a little");
        traffic(&mut world).operation = AnyTransfer;
        run(&mut world, 240);
        assert_eq!((world.ranges.len(), run(&mut world, 300)), (1, 0));
    });
}

#[test]
fn groups_do_not_join_on_nearly_full_disks() {
    // The groups with such disks, and the ranges that are left.
    for (full, ranges) in [(1..2, 1), (0..3, 3)] {
        let mut world = one_range(1, 3, 4 * GIB, Put);
        run(&mut world, 60);
        grow(&mut world, 9);
        run(&mut world, 180);
        check_three_groups(&mut world, 1);
        let replicas = world.ranges[full].iter().flat_map(|it| &it.descriptor.replicas);
        let full: Vec<_> = replicas.map(|it| it.node_id).collect();
        for node_id in &full {
            world.nodes.get_mut(node_id).unwrap().other_bytes = world.disk_bytes / 100 * 89;
        }
        let before = world.used_bytes();
        traffic(&mut world).operation = AnyTransfer;
        run(&mut world, 240);
        let after = world.used_bytes();
        assert!(full.iter().all(|it| after[it] <= before[it]), "{before:?}, then {after:?}");
        assert_eq!((world.ranges.len(), run(&mut world, 120)), (ranges, 0));
    }
}

#[test]
fn a_layout_sends_no_node_more_than_its_disk_has_room_for() {
    // Of twelve nodes, six more are empty.
    for (nodes, short_nodes) in [(9, 4..=9), (12, 4..=6)] {
        let mut world = one_range(1, 3, 4 * GIB, Put);
        run(&mut world, 60);
        let three = traffic(&mut world).rate;
        grow(&mut world, nodes);
        let (short_nodes, full_bytes) = (short_nodes.map(NodeId), world.disk_bytes / 8 * 7);
        for node_id in short_nodes.clone() {
            world.nodes.get_mut(&node_id).unwrap().other_bytes = full_bytes - GIB / 2;
        }
        for _ in 0..400 {
            run(&mut world, 1);
            let used = world.used_bytes();
            // The bytes between split keys are estimates.
            assert!(short_nodes.clone().all(|it| used[&it] <= full_bytes + PIECE), "{used:?}");
        }
        assert!(nodes == 9 || traffic(&mut world).rate >= 1.5 * three);
    }
}

#[test]
fn on_three_nodes_only_reads_split_and_one_range_is_left_two_minutes_after_any_load() {
    for_some_seeds(|seed| {
        for (operation, ranges) in
            [(AnyTransfer, 1), (NearTransfer, 1), (Put, 1), (Get, 3), (Scan, 3)]
        {
            // The load ends within a window, within a layout, and long after it.
            for seconds in [15, 24, 26, 28, 40, 300] {
                let mut world = one_range(seed, 3, 4 * GIB, operation);
                run(&mut world, seconds);
                assert!(seconds < 300 || (world.ranges.len(), world.merges) == (ranges, 0));
                assert!(ranges > 1 || world.splits == 0, "{operation:?}");
                traffic(&mut world).rate_max = 0.0;
                run(&mut world, 120);
                assert_eq!(
                    (world.ranges.len(), world.copies),
                    (1, 0),
                    "{operation:?}, {seconds} s"
                );
            }
        }
    });
}

#[test]
fn pieces_of_a_repair_merge_under_load() {
    for_some_seeds(|seed| {
        for (rate_max, operation, ranges) in [(300.0, Put, 1), (2e5, Put, 1), (2e5, Get, 3)] {
            let mut world = one_range(seed, 3, 4 * GIB, operation);
            (world.copy_rounds, traffic(&mut world).rate_max) = (Some(60), rate_max);
            run(&mut world, 60);
            let follower = world.ranges[0]
                .descriptor
                .replicas
                .iter()
                .find(|it| Some(it.node_id) != world.ranges[0].leader);
            let replica_id = follower.unwrap().replica_id;
            world.ranges[0].filled.remove(&replica_id);
            run(&mut world, 480);
            assert!(world.sent_bytes > GIB && world.snapshot_bytes_max <= PIECE * 3 / 2);
            assert_eq!((world.ranges.len(), run(&mut world, 120)), (ranges, 0), "{operation:?}");
        }
    });
}

#[test]
fn slow_copies_and_a_short_absence_cause_no_second_layout() {
    for_some_seeds(|seed| {
        let mut world = one_range(seed, 3, 4 * GIB, Put);
        run(&mut world, 60);
        grow(&mut world, 10);
        // No goal needs this node.
        let absent = NodeId(10);
        world.nodes.get_mut(&absent).unwrap().other_bytes = world.disk_bytes / 100 * 89;
        world.copy_rounds = Some(120);
        run_until_copying(&mut world);
        assert_eq!(count_layouts(&mut world, 200), 0);
        assert!(world.is_filling(), "the copies have ended too early");
        world.nodes.get_mut(&absent).unwrap().offline_since = Some(world.round);
        run(&mut world, 4);
        world.nodes.get_mut(&absent).unwrap().offline_since = None;
        assert_eq!(count_layouts(&mut world, 1_500), 0);
        check_three_groups(&mut world, 1);
        assert!(world.sent_bytes <= 9 * GIB, "{} bytes", world.sent_bytes);
    });
}

#[test]
fn lost_commands_and_a_new_leader_of_placement_amid_the_copies_only_delay_a_layout() {
    for_some_seeds(|seed| {
        let mut world = one_range(seed, 3, 4 * GIB, Put);
        run(&mut world, 60);
        let three = traffic(&mut world).rate;
        grow(&mut world, 9);
        (world.faulty, world.copy_rounds) = (true, Some(20));
        run_until_copying(&mut world);
        run(&mut world, 40);
        world.planner = Planner::default();
        run(&mut world, 900);
        // Further ranges can stay, if their copies would gain too little.
        assert!(world.ranges.len() <= 6 && traffic(&mut world).rate >= 2.0 * three);
        assert_eq!(run(&mut world, 120), 0);
        assert!(world.sent_bytes <= 16 * GIB, "{} bytes", world.sent_bytes);
    });
}

#[test]
fn many_bytes_move_only_for_a_load_that_has_lasted_and_short_pauses_do_not_end_it() {
    let mut world = one_range(1, 3, 512 * GIB, Put);
    world.policy = Policy::with_pieces(16 * GIB);
    run(&mut world, 60);
    grow(&mut world, 9);
    // The new leader of placement does not know that nodes have joined, for which it would move any bytes.
    world.planner = Planner::default();
    run(&mut world, 900);
    assert_eq!(world.copies, 0);
    let has_moved = (0..240).any(|_| {
        for (rate_max, seconds) in [(0.0, 15), (2e5, 105)] {
            traffic(&mut world).rate_max = rate_max;
            run(&mut world, seconds);
        }
        world.copies > 0
    });
    assert!(has_moved);
}

#[test]
fn a_node_that_waits_for_its_machine_is_relieved_only_by_another_machine() {
    for_some_seeds(|seed| {
        for (machines, is_relieved) in [(1, false), (3, true)] {
            let mut world = one_range(seed, 3, 4 * GIB, Put);
            let (crowded, load) = (NodeId(1), traffic(&mut world));
            (load.machines, load.crowded) = (machines, Some(crowded));
            run(&mut world, 120);
            assert_eq!(world.ranges.iter().all(|it| it.leader != Some(crowded)), is_relieved);
            assert_eq!(run(&mut world, 900), 0);
        }
        // Node 4 is idle, but on the machine of node 1.
        let mut world = one_range(seed, 7, GIB, Put);
        let load = traffic(&mut world);
        (load.machines, load.crowded) = (3, Some(NodeId(1)));
        run(&mut world, 60);
        assert!(world.ranges.iter().all(|it| it.descriptor.replica_on(NodeId(4)).is_none()));
    });
}
