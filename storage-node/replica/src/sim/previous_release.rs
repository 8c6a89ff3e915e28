//! Replicas whose peers run the previous release. Both sides of its protocol are those that this release keeps.

use super::guards::read;
use super::{Cluster, options};
use crate::{Input, QuiescePoint};
use raft::eraftpb::{Message, MessageType};
use rangedb_types::ReplicaId;

/// Far longer than it takes until an idle range becomes quiescent.
const TICKS: u32 = 100;

impl Cluster {
    fn run_until_quiescent(&mut self) {
        for _ in 0..TICKS {
            self.tick();
            self.deliver_all();
        }
        let mut replicas = self.nodes.values().filter_map(|node| node.replica.as_ref());
        assert!(replicas.all(|replica| replica.quiesce_point().is_some()));
    }
}

/// Three quiescent replicas. Returns the leader and the followers.
fn quiescent_cluster() -> (Cluster, u64, [u64; 2]) {
    let mut cluster = Cluster::voters(3);
    cluster.has_frames = true;
    let leader = cluster.elect();
    cluster.propose(leader, 1);
    cluster.run_until_quiescent();
    (cluster, leader, [leader % 3 + 1, (leader + 1) % 3 + 1])
}

#[test]
fn a_range_that_got_a_quiesce_message_sends_nothing_and_accepts_writes() {
    let (mut cluster, leader, _) = quiescent_cluster();
    for _ in 0..TICKS {
        cluster.tick();
        cluster.process_all();
        assert!(cluster.network.is_empty(), "{:?}", cluster.network);
    }
    cluster.propose(leader, 2);
    cluster.deliver_all();
    assert!((1..=3).all(|id| cluster.replica(id).quiesce_point().is_none()));
    cluster.run_until_quiescent();
    assert!(cluster.nodes.values().all(|node| node.applied == [1, 2]));
}

#[test]
fn followers_of_the_previous_release_give_no_lease_and_confirm_reads() {
    let (mut cluster, leader, _) = quiescent_cluster();
    let (term, now) = (cluster.replica(leader).term(), cluster.now);
    assert!(!cluster.replica(leader).lease().is_valid(term, now));
    let answer = read(&mut cluster, leader);
    cluster.deliver_all();
    assert_eq!(*answer.lock(), Some(Ok(())));
    cluster.run_until_quiescent();
}

#[test]
fn a_follower_at_another_point_ignores_a_quiesce_message() {
    let (mut cluster, leader, others) = quiescent_cluster();
    let point: QuiescePoint = cluster.replica(leader).quiesce_point().unwrap();
    cluster.propose(leader, 2);
    cluster.deliver_all();
    cluster.step(others[0], Input::Quiesce { from: ReplicaId(leader), point });
    cluster.process_all();
    assert!(!cluster.replica(others[0]).is_quiescent());
}

/// The lease of such a leader rests on this promise, whatever the ticks of the follower are.
#[test]
fn a_message_without_an_epoch_is_promised_a_second() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let (follower, began) = (leader % 3 + 1, cluster.now);
    let mut vote = Message::default();
    vote.set_msg_type(MessageType::MsgRequestPreVote);
    (vote.from, vote.to) = (follower % 3 + 1, follower);
    (vote.term, vote.index) = (cluster.replica(leader).term() + 1, 1_000);
    vote.log_term = vote.term - 1;
    for _ in 0..TICKS {
        cluster.replica(follower).tick(began);
    }
    cluster.now = began + (options().election_timeout() - options().tick);
    cluster.deliver(vote.clone());
    cluster.process(follower);
    assert!(cluster.network.is_empty(), "{:?}", cluster.network);
    for _ in 0..options().election_ticks {
        cluster.now = cluster.now + options().tick;
        let now = cluster.now;
        cluster.replica(follower).tick(now);
    }
    cluster.process(follower);
    assert!(!cluster.network.is_empty(), "it campaigns once the promise is over");
}

#[test]
fn a_restarted_follower_does_not_depose_a_quiescent_leader() {
    let (mut cluster, leader, others) = quiescent_cluster();
    let term = cluster.replica(leader).term();
    cluster.crash(others[0], true);
    cluster.start(others[0]);
    cluster.run_until_quiescent();
    assert_eq!((cluster.leader(), cluster.replica(leader).term()), (Some(leader), term));
}

#[test]
fn followers_whose_leaders_node_is_silent_elect_another_one() {
    let (mut cluster, leader, _) = quiescent_cluster();
    cluster.crash(leader, true);
    for _ in 0..=options().election_ticks {
        cluster.tick();
        cluster.deliver_all();
    }
    assert!(cluster.leader().is_some());
}
