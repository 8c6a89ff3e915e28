//! Idle ranges become quiescent, and work normally when they are used again.

use super::{Cluster, options};
use crate::error::ReadError;
use crate::{Input, QuiescePoint};
use parking_lot::Mutex;
use rangedb_types::{ClusterLevels, FeatureLevel, ReplicaId};
use std::sync::Arc;
use std::time::Duration;

/// Far longer than it takes until an idle range becomes quiescent.
const TICKS: u32 = 100;

/// Advances the time until the leader becomes quiescent, and notifies some of the followers.
fn quiesce(cluster: &mut Cluster, leader: u64, notified: &[u64]) -> Option<QuiescePoint> {
    for _ in 0..TICKS {
        cluster.tick();
        cluster.deliver_all();
        let now = cluster.now;
        let Some(point) = cluster.replica(leader).quiesce(now, |_| false) else { continue };
        for id in notified {
            cluster.step(*id, Input::Quiesce { from: ReplicaId(leader), point });
        }
        return Some(point);
    }
    None
}

/// Three quiescent replicas. Returns the leader and the followers.
fn quiescent_cluster() -> (Cluster, u64, [u64; 2]) {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    cluster.propose(leader, 1);
    cluster.deliver_all();
    let mut others = (1..=3).filter(|id| *id != leader);
    let others = [others.next().unwrap(), others.next().unwrap()];
    quiesce(&mut cluster, leader, &others).expect("the range is idle");
    assert!((1..=3).all(|id| cluster.replica(id).is_quiescent()));
    (cluster, leader, others)
}

#[test]
fn a_quiescent_range_sends_no_messages_and_accepts_writes() {
    let (mut cluster, leader, _) = quiescent_cluster();
    for _ in 0..TICKS {
        cluster.tick();
        cluster.process_all();
        assert!(cluster.network.is_empty(), "{:?}", cluster.network);
    }
    assert_eq!(cluster.leader(), Some(leader));
    cluster.propose(leader, 2);
    cluster.deliver_all();
    assert!(cluster.results.lock().contains(&(2, Ok(()))));
    cluster.tick();
    cluster.tick();
    cluster.deliver_all();
    assert!((1..=3).all(|id| !cluster.replica(id).is_quiescent()));
    assert!(cluster.nodes.values().all(|node| node.applied == [1, 2]));
}

#[test]
fn five_voters_become_quiescent_from_feature_level_two_on() {
    let mut cluster = Cluster::voters(5);
    let leader = cluster.elect();
    let others: Vec<_> = (1..=5).filter(|id| *id != leader).collect();
    assert_eq!(quiesce(&mut cluster, leader, &others), None);
    let second = FeatureLevel::SECOND;
    cluster.levels.raise(ClusterLevels { target: second, active: second });
    quiesce(&mut cluster, leader, &others).expect("the range is idle");
    for id in 1..=5 {
        assert_eq!(cluster.replica(id).quiescence().map(|it| it.followers_needed), Some(2));
    }
    cluster.propose(leader, 1);
    cluster.deliver_all();
    assert!(cluster.results.lock().contains(&(1, Ok(()))));
}

/// The lease expires during quiescence, and needs a quorum to be renewed.
#[test]
fn the_first_read_after_quiescence_needs_a_quorum() {
    let (mut cluster, leader, others) = quiescent_cluster();
    for _ in 0..TICKS {
        cluster.tick();
    }
    let (term, now) = (cluster.replica(leader).term(), cluster.now);
    assert!(!cluster.replica(leader).lease().is_valid(term, now));
    let answer: Arc<Mutex<Option<Result<(), ReadError>>>> = Arc::default();
    let slot = Arc::clone(&answer);
    cluster.step(leader, Input::Read(Box::new(move |result| *slot.lock() = Some(result))));
    cluster.process(leader);
    assert_eq!(*answer.lock(), None, "no quorum has confirmed the read yet");
    cluster.deliver_all();
    assert_eq!(*answer.lock(), Some(Ok(())));
    assert!(
        others.iter().all(|id| !cluster.replica(*id).is_quiescent()),
        "the round has woken the followers"
    );
}

#[test]
fn a_follower_that_lacks_entries_prevents_quiescence() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let behind = (1..=3).find(|id| *id != leader).unwrap();
    cluster.crash(behind, false);
    cluster.propose(leader, 1);
    cluster.deliver_all();
    assert_eq!(quiesce(&mut cluster, leader, &[]), None);
    // It does not prevent it if its node is silent and the follower was reported as down.
    cluster.now = cluster.now + options().peer_down_after + Duration::from_secs(1);
    let now = cluster.now;
    let contact = (1..=3).find(|id| *id != leader && *id != behind).unwrap();
    cluster.tick();
    cluster.deliver_all();
    let silent = |node: rangedb_types::NodeId| node.get() == behind;
    let is_quiescent = (0..TICKS).any(|_| {
        cluster.tick();
        cluster.deliver_all();
        let now = cluster.now;
        cluster.replica(leader).quiesce(now, silent).is_some()
    });
    assert!(is_quiescent, "at {now:?}, while {contact} is in contact");
}

#[test]
fn a_follower_at_another_point_stays_active_and_wakes_the_leader() {
    let (mut cluster, leader, others) = quiescent_cluster();
    cluster.propose(leader, 2);
    cluster.deliver_all();
    // Only one of the two followers is notified.
    quiesce(&mut cluster, leader, &others[..1]).expect("the range is idle");
    let stale = QuiescePoint { term: 1, index: 5 };
    cluster.step(others[1], Input::Quiesce { from: ReplicaId(leader), point: stale });
    assert!(!cluster.replica(others[1]).is_quiescent());
    let term = cluster.replica(leader).term();
    for _ in 0..TICKS {
        cluster.tick();
        cluster.deliver_all();
    }
    assert!(!cluster.replica(leader).is_quiescent());
    assert_eq!((cluster.leader(), cluster.replica(leader).term()), (Some(leader), term));
}

/// An election would be unnecessary, and the other follower is still bound by its promise to the leader.
#[test]
fn a_restarted_follower_does_not_depose_a_quiescent_leader() {
    let (mut cluster, leader, others) = quiescent_cluster();
    let term = cluster.replica(leader).term();
    cluster.crash(others[0], true);
    cluster.now = cluster.now + Duration::from_secs(60);
    cluster.start(others[0]);
    for _ in 0..TICKS {
        cluster.tick();
        cluster.deliver_all();
    }
    assert_eq!((cluster.leader(), cluster.replica(leader).term()), (Some(leader), term));
    assert_eq!(cluster.replica(others[0]).leader_id(), Some(ReplicaId(leader)));
}

#[test]
fn followers_whose_leaders_node_is_silent_elect_another_one() {
    let (mut cluster, leader, others) = quiescent_cluster();
    cluster.crash(leader, true);
    for _ in 0..TICKS {
        cluster.tick();
        cluster.deliver_all();
    }
    assert_eq!(cluster.leader(), None, "the followers are quiescent");
    let now = cluster.now;
    for id in others {
        cluster.replica(id).wake(now, true);
    }
    let mut ticks = 0;
    while cluster.network.is_empty() {
        cluster.tick();
        cluster.process_all();
        ticks += 1;
        assert!(ticks < options().election_ticks, "the quiescent time counts");
    }
    while cluster.leader().is_none() {
        cluster.tick();
        cluster.deliver_all();
        ticks += 1;
        // Votes may have been split several times.
        assert!(ticks <= 10 * options().election_ticks, "no leader is elected");
    }
}

/// If a follower is woken while the leader's node still sends heartbeats, the quiescent time does not count towards
/// the election timeout.
#[test]
fn quiescence_does_not_release_a_follower_from_its_promise() {
    let (mut cluster, leader, others) = quiescent_cluster();
    cluster.now = cluster.now + Duration::from_secs(60);
    let now = cluster.now;
    for id in others {
        cluster.replica(id).wake(now, false);
    }
    for _ in 0..options().election_ticks / 2 {
        cluster.tick();
        cluster.process_all();
        assert!(cluster.network.is_empty(), "no replica campaigns yet");
    }
    assert!(cluster.replica(leader).is_quiescent());
}
