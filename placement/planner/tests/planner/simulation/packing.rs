//! Leaders of written ranges beside placement's leader.

use super::load::{cluster, for_some_seeds, run, traffic};
use super::traffic::{Keys, Operation};
use super::world::World;
use rangedb_planner::{ClusterView, Planner, Step, plan};
use rangedb_types::{MonotonicTime, NodeId, Random as _, SeededRandom, Tier};
use std::time::Duration;

const LIGHT_RATE: f64 = 100.0;

fn lightly_used(seed: u64, size: [usize; 2]) -> World {
    let mut world = cluster(seed, size, Operation::Put, Keys::Uniform);
    traffic(&mut world).rate_max = LIGHT_RATE;
    world
}

fn led_by(world: &World, node: u64) -> usize {
    world.ranges.iter().filter(|range| range.leader == Some(NodeId(node))).count()
}

#[test]
fn written_ranges_follow_the_leader_of_placement_within_a_minute() {
    for_some_seeds(|seed| {
        let mut world = lightly_used(seed, [3, 50]);
        run(&mut world, 60);
        assert_eq!((led_by(&world, 1), run(&mut world, 120)), (50, 0));
        world.planner = Planner::default();
        for (node_id, node) in &mut world.nodes {
            node.view.is_beside_placement = *node_id == NodeId(2);
            node.offline_since = (*node_id == NodeId(1)).then_some(world.round);
        }
        run(&mut world, 60);
        assert_eq!(led_by(&world, 2), 50);
        world.nodes.get_mut(&NodeId(1)).unwrap().offline_since = None;
        assert_eq!((run(&mut world, 120), world.copies), (0, 0));
    });
}

#[test]
fn a_node_gets_64_leaders_or_its_even_share() {
    for (ranges, leaders) in [(90, 64), (600, 200)] {
        let mut world = lightly_used(1, [3, ranges]);
        assert!(run(&mut world, 90) < 60);
        assert_eq!(led_by(&world, 1), leaders);
    }
}

/// Three lightly used nodes with 3,000 ranges, all of which count as recently written. Plans follow each other every ten
/// seconds, as with many ranges.
struct ManyRanges {
    world: World,
    view: ClusterView,
    now: Duration,
}

impl ManyRanges {
    fn new() -> Self {
        let mut world = lightly_used(1, [3, 3_000]);
        run(&mut world, 60);
        Self { view: world.view(), world, now: Duration::from_secs(60) }
    }

    /// `writes` gives a range's writes in the five seconds of a measurement, by its index. Returns how many leaders have moved.
    fn run(&mut self, seconds: u64, mut writes: impl FnMut(usize) -> u64) -> usize {
        let mut moved = 0;
        for _ in 0..seconds / 10 {
            for (index, range) in self.view.ranges.iter_mut().enumerate() {
                let writes = writes(index);
                range.writes_per_second = writes / 5;
                range.bytes_written_per_second = 20 * writes / 5;
                range.load.leader_micros = if writes >= 4 { 30 * writes } else { 0 };
                range.leader_cooldown = false;
            }
            self.now += Duration::from_secs(10);
            moved += std::iter::repeat_with(|| self.plan()).take_while(|it| *it > 0).sum::<usize>();
        }
        moved
    }

    fn plan(&mut self) -> usize {
        let World { planner, policy, .. } = &mut self.world;
        let (operators, _) = planner.plan(&self.view, policy, 1, MonotonicTime(self.now));
        for operator in &operators {
            let Step::TransferLeader { to } = operator.step else { panic!("{operator:?}") };
            let mut ranges = self.view.ranges.iter_mut();
            let range = ranges
                .find(|it| it.descriptor.range_id == operator.range_id)
                .expect("the range exists");
            (range.leader, range.leader_cooldown) = (Some(to.node_id), true);
        }
        operators.len()
    }

    fn packed_of_the_first(&self, count: usize) -> usize {
        self.view.ranges[..count].iter().filter(|it| it.leader == Some(NodeId(1))).count()
    }
}

#[test]
fn ranges_that_are_still_written_displace_those_that_were_written_briefly() {
    let (mut cluster, first_50) = (ManyRanges::new(), |index| if index < 50 { 4 } else { 0 });
    assert_eq!(cluster.run(10, |_| 4), 0);
    cluster.run(10, first_50);
    assert!(cluster.world.planner.is_watching_load(), "no report will cause the next plan");
    cluster.run(30, first_50);
    assert_eq!(cluster.packed_of_the_first(50), 50);
    assert_eq!(cluster.run(600, first_50), 0);
    assert!(!cluster.world.planner.is_watching_load());
}

#[test]
fn scattered_bursts_move_few_leaders_and_keep_no_busy_range_away() {
    // In the third case, ranges with two bursts in a row are frequent, and outweigh the packed ones.
    for (one_in, burst, moves_max) in
        [(2, 4, 0), (100, 4, 10), (50, 10, 70), (200, 10, 10), (500, 500, 10)]
    {
        let (mut cluster, mut random) = (ManyRanges::new(), SeededRandom::new(one_in));
        let mut scattered = || if random.below(one_in) == 0 { burst } else { 0 };
        let moved = cluster.run(600, |_| scattered());
        assert!(moved <= moves_max, "{moved} moves with a burst in one range of {one_in}");
        cluster.run(40, |index| if index < 50 { 25 } else { scattered() });
        assert_eq!(cluster.packed_of_the_first(50), 50, "one in {one_in}");
    }
}

#[test]
fn noise_moves_no_leader_within_the_zone_of_placement() {
    let mut world = lightly_used(1, [3, 150]);
    traffic(&mut world).rate_max = 1.5 * LIGHT_RATE;
    for (node_id, node) in &mut world.nodes {
        node.view.is_in_placement_zone = *node_id != NodeId(3);
    }
    assert!(run(&mut world, 600) < 120);
    assert_eq!(led_by(&world, 1), 64);
}

#[test]
fn a_range_without_a_voter_beside_placement_is_led_in_its_zone() {
    let mut world = lightly_used(1, [9, 45]);
    world.nodes.values_mut().for_each(|it| it.view.is_in_placement_zone = it.view.zone == "z0");
    assert!(run(&mut world, 120) < 60);
    assert_eq!(([1, 4, 7].map(|node| led_by(&world, node)), world.copies), ([15; 3], 0));
}

#[test]
fn a_node_that_is_busy_or_short_of_cache_sheds_and_waits_ten_minutes() {
    for (rate_max, has_cache_pressure) in [(1e6, false), (LIGHT_RATE, true)] {
        let mut world = lightly_used(1, [3, 50]);
        run(&mut world, 60);
        traffic(&mut world).rate_max = 2.7 * LIGHT_RATE;
        assert_eq!(run(&mut world, 120), 0, "half of the node is used");
        traffic(&mut world).rate_max = rate_max;
        traffic(&mut world).has_cache_pressure = has_cache_pressure;
        run(&mut world, 30);
        assert_eq!(led_by(&world, 1), 17);
        traffic(&mut world).rate_max = LIGHT_RATE;
        traffic(&mut world).has_cache_pressure = false;
        assert_eq!(run(&mut world, 590), 0);
        run(&mut world, 60);
        assert_eq!(led_by(&world, 1), 50);
    }
}

#[test]
fn every_other_rule_for_leaders_comes_first() {
    let mut world = lightly_used(1, [3, 1]);
    run(&mut world, 20);
    let moves = |change: fn(&mut ClusterView)| {
        let mut view = world.view();
        view.ranges[0].leader = Some(NodeId(2));
        change(&mut view);
        let (operators, _) = plan(&view, &world.policy, 1);
        operators.iter().any(|it| matches!(it.step, Step::TransferLeader { .. }))
    };
    assert!(moves(|_| ()));
    assert!(!moves(|view| view.ranges[0].is_recently_written = false));
    assert!(!moves(|view| view.ranges[0].leader_pinned = true));
    assert!(!moves(|view| view.ranges[0].load.leader_micros *= 4));
    assert!(!moves(|view| view.nodes[1].preferred = true));
    assert!(!moves(|view| view.nodes[0].tier = Tier::Cold));
    assert!(!moves(|view| view.nodes[0].unreached_by_gateways = 1));
    assert!(!moves(|view| view.nodes[0].load = None));
}
