//! Clusters with a preferred region of leaders.

use super::invariants::{self, stability, zones};
use super::world::World;
use rangedb_planner::{ClusterView, Policy, Step, plan};
use rangedb_types::{DiskState, NodeId, Random as _, Tier};

const FAULT_ROUNDS: usize = 150;
const ROUNDS_MAX: usize = 3_000;

/// The nodes are in the regions in turn, from `r0` on, which is preferred.
fn world(seed: u64, [nodes, regions]: [u64; 2], ranges: usize) -> World {
    let mut world = World::new(seed, Policy::default());
    for node in 0..nodes {
        world.add_node(&format!("r{}", node % regions));
    }
    world.add_ranges(ranges, 3);
    prefer(&mut world, "r0");
    world
}

/// Each zone is a region.
fn prefer(world: &mut World, region: &str) {
    for node in world.nodes.values_mut() {
        node.view.region.clone_from(&node.view.zone);
        node.view.preferred = node.view.region == region;
    }
}

/// Returns the number of leaders of each node.
fn settle(world: &mut World) -> Vec<usize> {
    stability::converge(world, ROUNDS_MAX).expect("plans converge");
    stability::check(world).expect("plans stay empty");
    let led = |node: &NodeId| world.ranges.iter().filter(|it| it.leader == Some(*node)).count();
    world.nodes.keys().map(led).collect()
}

#[test]
fn leaders_are_even_within_the_region_and_spread_again_without_the_preference() {
    for regions in 2..=5 {
        let mut world = world(regions, [2 * regions, regions], 60);
        let leaders = settle(&mut world);
        let (first, second) = (leaders[0], leaders[regions as usize]);
        assert!(first + second == 60 && first.abs_diff(second) <= 3, "{leaders:?}");
        zones::check(&world).unwrap();
        prefer(&mut world, "none");
        assert!(!settle(&mut world).contains(&0));
    }
}

#[test]
fn each_leader_moves_once_whatever_the_load_and_a_new_node_gets_its_share() {
    let mut world = world(1, [3, 3], 30);
    world.ranges.iter_mut().for_each(|range| range.reads = 1_000);
    assert_eq!(settle(&mut world), [30, 0, 0]);
    assert_eq!((world.transfers, world.copies), (20, 0));
    assert_eq!(world.plan().1.pending(), [""; 0]);
    world.add_node("r0");
    prefer(&mut world, "r0");
    assert_eq!(settle(&mut world), [15, 0, 0, 15]);
}

#[test]
fn leaders_leave_a_drained_region_and_return() {
    let mut world = world(1, [4, 4], 20);
    for (draining, leaders) in [(false, 20), (true, 0), (false, 20)] {
        world.nodes.get_mut(&NodeId(1)).unwrap().view.draining = draining;
        assert_eq!(settle(&mut world)[0], leaders);
    }
}

#[test]
fn a_leader_stays_outside_while_the_region_is_unfit_or_the_leader_must_stay() {
    let moves = |change: fn(&mut ClusterView)| {
        let mut view = world(1, [3, 3], 1).view();
        view.ranges[0].leader = Some(NodeId(2));
        change(&mut view);
        let (operators, _) = plan(&view, &Policy::default(), 1);
        operators.iter().any(|it| matches!(it.step, Step::TransferLeader { .. }))
    };
    assert!(moves(|_| ()));
    assert!(!moves(|view| view.nodes[0].just_returned = true));
    assert!(!moves(|view| view.nodes[0].disk = DiskState::Full));
    assert!(!moves(|view| view.nodes[0].tier = Tier::Cold));
    assert!(!moves(|view| view.ranges[0].caught_up.clear()));
    assert!(!moves(|view| view.ranges[0].leader_cooldown = true));
    assert!(!moves(|view| view.ranges[0].leader_pinned = true));
}

#[test]
fn after_random_faults_and_preferences_the_region_leads_all_ranges() {
    super::for_seeds(|seed| {
        let regions = 2 + seed % 4;
        let mut world = world(seed, [5 + seed % 5, regions], 20);
        world.faulty = true;
        for _ in 0..FAULT_ROUNDS {
            if world.one_in(20) {
                let region = format!("r{}", world.random.below(regions + 1));
                prefer(&mut world, &region);
            }
            world.inject_faults();
            world.step();
            invariants::always(&world).unwrap();
        }
        world.heal();
        // The region may have lost all nodes, and an even number of replicas may leave one without a vote.
        world.add_node("r0");
        world.policy.replication_factor = 3;
        prefer(&mut world, "r0");
        settle(&mut world);
        zones::check(&world).unwrap();
        for range in &world.ranges {
            assert!(world.nodes[&range.leader.unwrap()].view.preferred, "{:?}", range.descriptor);
        }
    });
}
