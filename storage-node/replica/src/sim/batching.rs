//! Writes share entries, and followers that no commit waits for work in bulk.

use super::Cluster;
use crate::input::Input;
use raft::eraftpb::MessageType;
use rangedb_types::ReplicaId;
use std::time::Duration;

const DELAY: Duration = Duration::from_millis(10);

/// Three replicas that have committed one write. Returns the leader, the follower of that quorum, and the other one.
fn cluster() -> (Cluster, u64, u64, u64) {
    let mut cluster = Cluster::voters(3).with_batch_delay(DELAY);
    let leader = cluster.elect();
    cluster.propose(leader, 1);
    cluster.deliver_all();
    cluster.propose(leader, 2);
    cluster.process(leader);
    let [append] = &cluster.network[..] else { panic!("{:?}", cluster.network) };
    let fast = append.to;
    cluster.deliver_all();
    (cluster, leader, fast, 6 - leader - fast)
}

fn advance(cluster: &mut Cluster, time: Duration) {
    cluster.now = cluster.now + time;
}

fn acknowledged(cluster: &Cluster) -> usize {
    cluster.results.lock().iter().filter(|(_, result)| result.is_ok()).count()
}

#[test]
fn a_single_writer_never_waits_and_followers_catch_up_in_bulk() {
    let (mut cluster, leader, fast, slow) = cluster();
    for value in 3..=20 {
        cluster.propose(leader, value);
        cluster.deliver_all();
    }
    assert_eq!(acknowledged(&cluster), 20, "no time has passed");
    assert!(cluster.nodes[&fast].applied.is_empty() && cluster.nodes[&slow].applied.is_empty());
    let tick = super::options().tick;
    let due = [DELAY, tick].map(|delay| Some(cluster.now + delay));
    assert_eq!([leader, fast].map(|id| cluster.replica(id).deadline()), due);
    advance(&mut cluster, DELAY);
    cluster.process(leader);
    let [append] = &cluster.network[..] else { panic!("{:?}", cluster.network) };
    assert_eq!((append.to, append.entries.len()), (slow, 20));
    cluster.deliver_all();
    assert!(cluster.nodes[&fast].applied.is_empty() && cluster.nodes[&slow].applied.is_empty());
    advance(&mut cluster, tick);
    cluster.deliver_all();
    assert_eq!([fast, slow].map(|id| cluster.nodes[&id].applied.len()), [19, 20]);
    assert!((1..=3).all(|id| cluster.replica(id).deadline().is_none()));
}

#[test]
fn concurrent_writes_share_an_entry() {
    let (mut cluster, leader, ..) = cluster();
    let before = cluster.replica(leader).last_index();
    for value in 3..=6 {
        cluster.propose(leader, value);
        cluster.process(leader);
    }
    let commit_time = Duration::from_millis(2);
    advance(&mut cluster, commit_time);
    cluster.deliver_all();
    cluster.propose(leader, 7);
    cluster.deliver_all();
    assert_eq!(acknowledged(&cluster), 3);
    let due = cluster.now + commit_time;
    assert_eq!(cluster.replica(leader).deadline(), Some(due));
    advance(&mut cluster, commit_time);
    cluster.deliver_all();
    assert_eq!((acknowledged(&cluster), cluster.replica(leader).last_index()), (7, before + 2));
}

#[test]
fn writes_wait_neither_beyond_the_delay_nor_for_a_full_entry() {
    let (mut cluster, leader, ..) = cluster();
    let before = cluster.replica(leader).last_index();
    for value in 3..=132 {
        cluster.propose(leader, value);
        cluster.process(leader);
    }
    assert_eq!(cluster.replica(leader).last_index(), before + 2, "one write, then 128");
    advance(&mut cluster, DELAY);
    cluster.process(leader);
    assert_eq!(cluster.replica(leader).last_index(), before + 3);
}

#[test]
fn the_other_follower_replaces_one_that_stops_answering() {
    let (mut cluster, leader, fast, _) = cluster();
    cluster.crash(fast, true);
    cluster.propose(leader, 3);
    cluster.deliver_all();
    assert_eq!(acknowledged(&cluster), 2);
    advance(&mut cluster, DELAY);
    cluster.deliver_all();
    cluster.propose(leader, 4);
    cluster.deliver_all();
    assert_eq!(acknowledged(&cluster), 4, "only one write was delayed");
}

#[test]
fn a_heartbeat_makes_all_followers_apply_everything() {
    let (mut cluster, leader, ..) = cluster();
    cluster.replica(leader).broadcast_commit();
    cluster.deliver_all();
    assert!(cluster.nodes.values().all(|node| node.applied == [1, 2]));
}

#[test]
fn a_follower_that_was_behind_at_a_heartbeat_does_not_pause_at_the_next_append() {
    let (mut cluster, leader, _, slow) = cluster();
    cluster.propose(leader, 3);
    cluster.deliver_all();
    cluster.replica(leader).broadcast_commit();
    cluster.deliver_all();
    cluster.propose(leader, 4);
    cluster.deliver_all();
    advance(&mut cluster, DELAY);
    cluster.deliver_all();
    assert!(cluster.nodes[&slow].applied.starts_with(&[1, 2, 3]));
}

#[test]
fn after_a_tick_all_followers_compete_for_the_quorum() {
    let (mut cluster, leader, ..) = cluster();
    cluster.tick();
    cluster.deliver_all();
    cluster.propose(leader, 3);
    cluster.process(leader);
    let appends = cluster.network.iter().filter(|it| it.get_msg_type() == MessageType::MsgAppend);
    assert_eq!(appends.count(), 2);
}

#[test]
fn held_appends_are_due_at_the_same_time_whenever_they_began_to_wait() {
    for late_ms in [1, 9] {
        let (mut cluster, leader, ..) = cluster();
        let due = cluster.now + 2 * DELAY;
        advance(&mut cluster, DELAY + Duration::from_millis(late_ms));
        cluster.deliver_all();
        cluster.propose(leader, 3);
        cluster.deliver_all();
        assert_eq!(cluster.replica(leader).deadline(), Some(due));
    }
}

#[test]
fn a_follower_that_catches_up_is_not_taken_for_a_slow_node() {
    let (mut cluster, leader, fast, _) = cluster();
    cluster.has_frames = true;
    for _ in 0..5 {
        cluster.tick();
        cluster.deliver_all();
    }
    cluster.step(leader, Input::Unreachable(ReplicaId(fast)));
    cluster.propose(leader, 3);
    cluster.process(leader);
    let probes: Vec<_> = cluster.network.extract_if(.., |it| it.to == fast).collect();
    cluster.deliver_all();
    assert_eq!(acknowledged(&cluster), 3);
    cluster.network.extend(probes);
    cluster.deliver_all();
    cluster.propose(leader, 4);
    cluster.process(leader);
    assert!(cluster.network.iter().any(|it| it.to == fast && !it.entries.is_empty()));
}

#[test]
fn a_throttled_leader_lets_writes_wait_longer_for_a_slow_commit() {
    let (mut cluster, leader, ..) = cluster();
    let support = cluster.nodes[&leader].support.clone().unwrap();
    support.set_exhausted_quota(Some(Duration::from_millis(500)));
    let before = cluster.replica(leader).last_index();
    for value in 3..=4 {
        cluster.propose(leader, value);
        cluster.process(leader);
    }
    for (delays, entries) in [(5, 1), (1, 2)] {
        advance(&mut cluster, delays * DELAY);
        cluster.process(leader);
        assert_eq!(cluster.replica(leader).last_index(), before + entries);
    }
}
