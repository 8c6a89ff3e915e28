//! Idle ranges cost no work, however many a node has.

use super::SimCluster;
use super::regressions::LEFT;
use rangedb_replica::command::BoundaryChange;
use rangedb_types::RangeId;

impl SimCluster {
    /// Runs a round of log compaction on every node, and returns the ranges that they have visited.
    fn compact_all_logs(&mut self) -> Vec<RangeId> {
        let mut visited = Vec::new();
        for running in self.nodes.iter().filter_map(|node| node.running.as_ref()) {
            visited.extend(running.store.ranges_to_compact());
            running.store.compact_logs().expect("the disks work");
        }
        self.rounds(2);
        visited
    }
}

#[test]
fn log_compaction_visits_only_ranges_that_have_changed() {
    let mut cluster = SimCluster::healthy();
    cluster.rounds(20);
    assert_eq!(cluster.compact_all_logs().len(), 6, "two ranges on three nodes");
    assert_eq!(cluster.compact_all_logs(), []);
    let version = cluster.epoch(LEFT).version;
    cluster.change_bounds(LEFT, BoundaryChange::RaiseVersion(version));
    cluster.rounds(20);
    assert_eq!(cluster.compact_all_logs(), [LEFT; 3]);
}

#[test]
fn log_compaction_returns_to_a_range_until_its_followers_have_caught_up() {
    let mut cluster = SimCluster::healthy();
    cluster.rounds(20);
    cluster.compact_all_logs();
    let (leader, _) = cluster.leader(LEFT).expect("it has a leader");
    cluster.crash((leader + 1) % 3, true);
    let version = cluster.epoch(LEFT).version;
    cluster.change_bounds(LEFT, BoundaryChange::RaiseVersion(version));
    cluster.rounds(20);
    cluster.compact_all_logs();
    assert!(cluster.compact_all_logs().contains(&LEFT));
}

#[test]
fn nodes_that_apply_nothing_stop_keeping_a_log_when_the_follower_has_returned() {
    let mut cluster = SimCluster::healthy();
    for at in 0..3 {
        cluster.crash(at, true);
        cluster.nodes[at].settings.retain_total_bytes = 1 << 30;
        cluster.start(at).expect("the node starts");
    }
    cluster.until("a leader", |cluster| cluster.leader(LEFT).is_some());
    cluster.rounds(20);
    let absent = (cluster.leader(LEFT).expect("it has a leader").0 + 1) % 3;
    cluster.crash(absent, true);
    let version = cluster.epoch(LEFT).version;
    cluster.change_bounds(LEFT, BoundaryChange::RaiseVersion(version));
    cluster.rounds(20);
    cluster.compact_all_logs();
    assert!(cluster.compact_all_logs().contains(&LEFT));

    cluster.start(absent).expect("the node starts");
    cluster.rounds(100);
    // The leader repeats its commit notices in one round, and the followers act on them in the next.
    for _ in 0..3 {
        cluster.compact_all_logs();
    }
    assert!(!cluster.compact_all_logs().contains(&LEFT));
}
