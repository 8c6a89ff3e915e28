//! Log compaction while a follower is down.

use super::Cluster;
use rangedb_raft_log::LogChange;

const WRITES: u64 = 300;

/// The index up to which the leader would truncate its log, if the node's log files exceed their limit.
fn truncation(cluster: &mut Cluster, leader: u64, keep_for_lagging: bool) -> Option<u64> {
    let replica = cluster.replica(leader);
    match replica.compaction(u64::MAX, true, keep_for_lagging) {
        Some(LogChange::Truncate { position, .. }) => Some(position.index),
        None => None,
        other => panic!("{other:?}"),
    }
}

/// Regression test: the log was truncated regardless of the follower, which then needed a snapshot.
#[test]
fn entries_that_a_follower_lacks_are_kept_while_there_is_disk_space() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let follower = 1 + leader % 3;
    cluster.propose(leader, 1);
    cluster.deliver_all();
    let needed = cluster.replica(follower).last_index();
    cluster.crash(follower, false);
    for value in 2..=WRITES {
        cluster.propose(leader, value);
        cluster.deliver_all();
    }
    let last = cluster.replica(leader).last_index();
    assert_eq!(truncation(&mut cluster, leader, true), Some(needed));
    assert!(cluster.replica(leader).bytes_for_lagging_followers() > WRITES / 2 * 32);
    assert_eq!(truncation(&mut cluster, leader, false), Some(last), "the disk is full");
    cluster.start(follower);
    for _ in 0..20 {
        cluster.tick();
        cluster.deliver_all();
    }
    assert_eq!(cluster.replica(follower).last_index(), cluster.replica(leader).last_index());
    assert_eq!(cluster.replica(leader).bytes_for_lagging_followers(), 0);
    let last = cluster.replica(leader).last_index();
    assert_eq!(truncation(&mut cluster, leader, true), Some(last), "no follower needs the log");
}

#[test]
fn large_logs_are_cut_before_a_purge_except_for_what_a_follower_lacks() {
    let cut = |cluster: &mut Cluster, id: u64| match cluster
        .replica(id)
        .compaction_before_purge(u64::MAX)
    {
        Some(LogChange::Truncate { position, .. }) => Some(position.index),
        _ => None,
    };
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let (behind, current) = (1 + leader % 3, 1 + (leader + 1) % 3);
    cluster.propose(leader, 1);
    cluster.deliver_all();
    assert_eq!(cut(&mut cluster, leader), None, "the log is small");
    let needed = cluster.replica(behind).last_index();
    cluster.crash(behind, false);
    for value in 2..=15 * WRITES {
        cluster.propose(leader, value);
        cluster.deliver_all();
    }
    assert_eq!(cut(&mut cluster, leader), Some(needed));
    assert!(cut(&mut cluster, current) > Some(14 * WRITES));
}
