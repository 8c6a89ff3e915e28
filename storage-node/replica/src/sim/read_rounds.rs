//! ReadIndex rounds over slow links and disks, and the margin of leases.

use super::guards::read;
use super::{Cluster, options};
use raft::eraftpb::MessageType;
use std::collections::VecDeque;
use std::time::Duration;

/// Regression test: rounds were abandoned after 300 ms, so that none was ever confirmed, although writes succeeded.
#[test]
fn reads_are_answered_over_links_that_take_300_ms_each_way() {
    let latency_ticks = 3;
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let mut in_flight = VecDeque::new();
    let mut answer = None;
    for tick in 0..100 {
        if tick == 20 {
            cluster.propose(leader, 7);
            answer = Some(read(&mut cluster, leader));
        }
        cluster.tick();
        cluster.process_all();
        let sent = std::mem::take(&mut cluster.network).into_iter();
        in_flight.extend(sent.map(|message| (tick + latency_ticks, message)));
        while let Some((_, message)) = in_flight.pop_front_if(|(due, _)| *due <= tick) {
            cluster.deliver(message);
        }
        cluster.process_all();
    }
    assert_eq!(*cluster.results.lock(), [(7, Ok(()))], "writes succeed");
    assert_eq!(answer.and_then(|answer| answer.lock().clone()), Some(Ok(())));
}

#[test]
fn the_answer_to_a_round_does_not_wait_for_the_followers_disk() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    for _ in 0..3 {
        cluster.tick();
        cluster.deliver_all();
    }
    let follower = (1..=3).find(|id| *id != leader).expect("three replicas");
    cluster.propose(leader, 1);
    let _answer = read(&mut cluster, leader);
    cluster.process(leader);
    for message in std::mem::take(&mut cluster.network) {
        if message.to == follower {
            cluster.deliver(message);
        }
    }
    let now = cluster.now;
    let effects = cluster.replica(follower).ready(now).expect("a write and a round arrived");
    assert!(effects.must_sync);
    let kinds: Vec<_> = effects.send_now.iter().map(|it| it.get_msg_type()).collect();
    assert!(!kinds.is_empty());
    assert!(kinds.iter().all(|kind| *kind == MessageType::MsgHeartbeatResponse), "{kinds:?}");
}

/// The clock of a follower may run a fifth faster than the leader's, and the lease still ends first.
#[test]
fn a_lease_is_a_fifth_shorter_than_the_promises_on_which_it_rests() {
    use crate::options::LEASE_PROMISE_MAX;
    for tick_ms in [5, 20, 100, 1_000, 10_000] {
        let options = crate::ReplicaOptions { tick: Duration::from_millis(tick_ms), ..options() };
        let promise = options.election_timeout().min(LEASE_PROMISE_MAX);
        assert_eq!(options.lease_length() * 5, promise * 4, "{tick_ms}");
    }
}
