//! One test for each flaw and each requirement of raft-rs that the core handles.

use super::{Cluster, member, options};
use crate::Input;
use crate::error::ReadError;
use crate::membership::ReplicaChangeKind;
use crate::support::{StreamId, SupportTable};
use parking_lot::Mutex;
use raft::eraftpb::{Message, MessageType};
use rangedb_raft_log::RaftLog as _;
use rangedb_types::{Epoch, NodeId, ReplicaId, ReplicaRole};
use std::sync::Arc;
use std::time::Duration;

pub(super) fn read(cluster: &mut Cluster, id: u64) -> Arc<Mutex<Option<Result<(), ReadError>>>> {
    let answer = Arc::new(Mutex::new(None));
    let slot = Arc::clone(&answer);
    cluster.step(id, Input::Read(Box::new(move |result| *slot.lock() = Some(result))));
    answer
}

#[test]
fn three_voters_elect_commit_and_agree() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    for value in 1..=10 {
        cluster.propose(leader, value);
    }
    cluster.deliver_all();
    cluster.tick();
    cluster.deliver_all();
    assert_eq!(cluster.results.lock().iter().filter(|(_, result)| result.is_ok()).count(), 10);
    cluster.assert_same_history();
    assert_eq!(cluster.nodes[&leader].applied.len(), 10);
}

/// With the lease-based reads of raft-rs, an isolated leader may return stale values.
#[test]
fn lease_based_reads_of_raft_rs_are_off_and_its_limits_are_set() {
    let config = options().raft_config(ReplicaId(1), 10);
    assert_eq!(config.read_only_option, raft::ReadOnlyOption::Safe);
    assert!(config.check_quorum && config.pre_vote);
    let (batch, default) = (config.max_committed_size_per_ready, raft::Config::default());
    assert!(
        batch < u64::MAX && config.max_uncommitted_size < u64::MAX && config.max_size_per_msg > 0
    );
    assert_eq!(default.max_uncommitted_size, u64::MAX, "the default of raft-rs has no limit");
    assert!(options().lease_length() + options().tick <= options().election_timeout());
    config.validate().unwrap();
}

/// A configuration change is only appended once the previous one is committed. A log that contains it must show
/// after a crash that the previous one is committed. Otherwise a replica campaigns with a configuration that is two
/// changes old, and may be elected in addition to the real leader.
#[test]
fn the_commit_index_is_written_with_the_next_entries() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    cluster.propose(leader, 1);
    for _ in 0..4 {
        cluster.deliver_all();
        cluster.tick();
    }
    let known: Vec<u64> = cluster.nodes.values().map(|node| node.applier.applied.index).collect();
    cluster.propose(leader, 2);
    cluster.deliver_all();
    for (node, known) in cluster.nodes.values().zip(known) {
        node.disk.crash();
        let state = node.disk.load(ReplicaId(1)).expect("it reads").expect("it exists");
        assert!(state.hard_state.commit >= known, "{} of {known}", state.hard_state.commit);
    }
}

/// If messages left before the sync, a sole voter with learners could announce a term that is lost in a crash.
#[test]
fn no_message_is_sent_before_a_new_term_or_vote_is_synced() {
    let members = [member(1, ReplicaRole::Voter), member(2, ReplicaRole::Learner)];
    let mut cluster = Cluster::new(&members);
    cluster.tick();
    let now = cluster.now;
    let term = cluster.replica(1).term();
    let effects = cluster.replica(1).ready(now).expect("it campaigns");
    assert!(term > 1 && effects.must_sync && !effects.log.is_empty());
    assert!(effects.send_now.is_empty(), "{:?}", effects.send_now);
}

/// A follower does not store its lease promises, so it does not know them after a restart.
#[test]
fn a_restarted_replica_is_silent_for_as_long_as_a_promise_lasts() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let other = (1..=3).find(|id| *id != leader).expect("three replicas");
    cluster.crash(other, false);
    cluster.start(other);
    let mut vote = Message::default();
    vote.set_msg_type(MessageType::MsgRequestVote);
    vote.to = other;
    vote.from = (1..=3).find(|id| *id != leader && *id != other).expect("three replicas");
    vote.term = cluster.replica(other).term() + 1;
    vote.index = 1000;
    vote.log_term = vote.term;
    cluster.deliver(vote.clone());
    cluster.process(other);
    assert!(cluster.network.is_empty(), "the replica votes too early: {:?}", cluster.network);
    for _ in 0..options().election_ticks - 1 {
        cluster.now = cluster.now + options().tick;
        let now = cluster.now;
        cluster.replica(other).tick(now);
        cluster.process(other);
    }
    assert!(cluster.network.is_empty(), "the replica campaigns too early");
    cluster.now = cluster.now + options().tick;
    cluster.deliver(vote);
    cluster.process(other);
    assert!(!cluster.network.is_empty(), "the replica votes after the silence");
}

/// The first leader of a new cluster gets a second voter at once, and a transfer to that one needs its vote.
#[test]
fn a_replica_that_has_led_since_its_start_votes_for_its_successor() {
    let successor = member(2, ReplicaRole::Learner);
    let mut cluster = Cluster::new(&[member(1, ReplicaRole::Voter), successor]);
    let started = cluster.now;
    cluster.elect();
    cluster.propose(1, 7);
    cluster.deliver_all();
    let (epoch, changes) =
        (Epoch { version: 1, conf_version: 1 }, vec![(ReplicaChangeKind::Promote, successor)]);
    cluster.step(1, Input::ChangeReplicas { epoch, changes, leave_joint: false });
    cluster.deliver_all();
    assert!(cluster.replica(1).descriptor().is_joint());
    assert!(cluster.now.since(started) < crate::options::LEASE_PROMISE_MAX);
    let mut vote = Message::default();
    vote.set_msg_type(MessageType::MsgRequestVote);
    (vote.from, vote.to, vote.index) = (2, 1, 1000);
    vote.term = cluster.replica(1).term() + 1;
    vote.log_term = vote.term;
    vote.context = raft::CAMPAIGN_TRANSFER.into();
    cluster.deliver(vote);
    cluster.process(1);
    let is_vote =
        |it: &Message| it.get_msg_type() == MessageType::MsgRequestVoteResponse && !it.reject;
    assert!(cluster.network.iter().any(is_vote), "{:?}", cluster.network);
}

#[test]
fn a_sole_voter_leads_at_once_after_a_restart() {
    let mut cluster = Cluster::voters(1);
    cluster.tick();
    cluster.deliver_all();
    assert_eq!(cluster.leader(), Some(1));
}

/// Followers of raft-rs silently forward proposals and reads to the leader. This core never accepts them.
#[test]
fn forwarded_proposals_and_reads_are_dropped() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let before = cluster.replica(leader).last_index();
    for kind in [MessageType::MsgPropose, MessageType::MsgReadIndex] {
        let mut message = Message::default();
        message.set_msg_type(kind);
        message.from = if leader == 1 { 2 } else { 1 };
        message.to = leader;
        message.mut_entries().push(raft::eraftpb::Entry::default());
        cluster.deliver(message);
    }
    cluster.process(leader);
    assert_eq!(cluster.replica(leader).last_index(), before);
    let follower = (1..=3).find(|id| *id != leader).expect("three replicas");
    cluster.propose(follower, 9);
    cluster.deliver_all();
    assert!(cluster.results.lock().iter().all(|(_, result)| result.is_err()));
    assert_eq!(cluster.replica(leader).last_index(), before);
}

/// Before the first commit of a term, raft-rs silently drops ReadIndex requests.
#[test]
fn reads_before_the_terms_first_commit_are_refused_as_not_ready() {
    let mut cluster = Cluster::voters(3);
    let candidate = loop {
        cluster.tick();
        cluster.process_all();
        // Appends are lost, so the leader cannot commit.
        let messages = std::mem::take(&mut cluster.network);
        for message in messages {
            if message.get_msg_type() != MessageType::MsgAppend {
                cluster.deliver(message);
            }
        }
        let leads = (1..=3).find(|id| cluster.replica(*id).is_leader());
        if let Some(id) = leads {
            break id;
        }
    };
    let answer = read(&mut cluster, candidate);
    assert_eq!(*answer.lock(), Some(Err(ReadError::NotReady)));
    cluster.elect();
    let leader = cluster.leader().expect("there is a leader");
    let answer = read(&mut cluster, leader);
    cluster.deliver_all();
    assert_eq!(*answer.lock(), Some(Ok(())));
}

/// An append of such a leader would bind its followers to a term whose release is never sent.
#[test]
fn a_leader_that_steps_down_before_its_first_ready_sends_no_append() {
    let mut cluster = Cluster::voters(3);
    let elected = 'election: loop {
        cluster.tick();
        cluster.process_all();
        for message in std::mem::take(&mut cluster.network) {
            let to = message.to;
            cluster.deliver(message);
            if cluster.replica(to).is_leader() {
                break 'election to;
            }
        }
    };
    cluster.replica(elected).halt();
    cluster.process(elected);
    assert!(cluster.network.iter().all(|it| it.get_msg_type() != MessageType::MsgAppend));
}

#[test]
fn a_leader_without_its_followers_confirms_no_read() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.crash(id, false);
    }
    let answer = read(&mut cluster, leader);
    for _ in 0..5 {
        cluster.tick();
        cluster.deliver_all();
    }
    assert_eq!(*answer.lock(), None);
    for _ in 0..30 {
        cluster.tick();
        cluster.deliver_all();
    }
    assert_eq!(
        *answer.lock(),
        Some(Err(ReadError::NotLeader)),
        "check-quorum has ended the leadership"
    );
}

/// In raft-rs, a demoted leader does not step down by itself.
#[test]
fn a_demoted_leader_steps_down() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let epoch = Epoch { version: 1, conf_version: 1 };
    let changes = vec![(ReplicaChangeKind::Demote, member(leader, ReplicaRole::Voter))];
    cluster.step(leader, Input::ChangeReplicas { epoch, changes, leave_joint: false });
    cluster.deliver_all();
    assert!(cluster.replica(leader).descriptor().is_joint());
    let epoch = Epoch { version: 1, conf_version: 2 };
    cluster.step(leader, Input::ChangeReplicas { epoch, changes: Vec::new(), leave_joint: true });
    cluster.deliver_all();
    assert!(!cluster.replica(leader).descriptor().is_joint());
    assert!(!cluster.replica(leader).is_leader());
    let next = cluster.elect();
    assert_ne!(next, leader);
}

/// The core leaves joint configurations explicitly, because the automatic transition of raft-rs may never happen.
#[test]
fn a_joint_configuration_is_left_explicitly() {
    let mut cluster = Cluster::new(&[
        member(1, ReplicaRole::Voter),
        member(2, ReplicaRole::Learner),
        member(3, ReplicaRole::Learner),
    ]);
    cluster.elect();
    cluster.propose(1, 7);
    cluster.deliver_all();
    let changes: Vec<_> =
        [2, 3].map(|id| (ReplicaChangeKind::Promote, member(id, ReplicaRole::Learner))).into();
    let epoch = Epoch { version: 1, conf_version: 1 };
    cluster.step(1, Input::ChangeReplicas { epoch, changes: changes.clone(), leave_joint: false });
    cluster.deliver_all();
    for _ in 0..20 {
        cluster.tick();
        cluster.deliver_all();
    }
    let leader = cluster.leader().expect("there is a leader");
    assert!(cluster.replica(leader).descriptor().is_joint());
    // A command for an older epoch has no effect.
    cluster.step(leader, Input::ChangeReplicas { epoch, changes: Vec::new(), leave_joint: true });
    cluster.deliver_all();
    assert!(cluster.replica(leader).descriptor().is_joint());
    let epoch = Epoch { version: 1, conf_version: 2 };
    cluster.step(leader, Input::ChangeReplicas { epoch, changes: Vec::new(), leave_joint: true });
    cluster.deliver_all();
    for id in 1..=3 {
        let range = cluster.replica(id).descriptor();
        assert_eq!(range.with_role(ReplicaRole::Voter).count(), 3, "replica {id}");
    }
}

#[test]
fn a_learner_that_has_not_caught_up_is_not_promoted() {
    let members = [member(1, ReplicaRole::Voter), member(2, ReplicaRole::Learner)];
    let mut cluster = Cluster::new(&members);
    cluster.crash(2, false);
    cluster.elect();
    let epoch = Epoch { version: 1, conf_version: 1 };
    let changes = vec![(ReplicaChangeKind::Promote, member(2, ReplicaRole::Learner))];
    cluster.step(1, Input::ChangeReplicas { epoch, changes, leave_joint: false });
    cluster.deliver_all();
    assert_eq!(cluster.replica(1).descriptor().epoch, epoch);
}

#[test]
fn a_silent_follower_is_reported_down() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let gone = (1..=3).find(|id| *id != leader).expect("three replicas");
    cluster.crash(gone, false);
    let limit = options().peer_down_after + Duration::from_secs(1);
    let start = cluster.now;
    while cluster.now.since(start) < limit {
        cluster.tick();
        cluster.deliver_all();
    }
    let now = cluster.now;
    assert_eq!(cluster.replica(leader).down(now), [ReplicaId(gone)]);
}

/// Regression: the survivors of a distant leader split the vote several times in a row.
#[test]
fn pre_votes_that_cross_on_a_long_link_elect_a_leader() {
    let mut cluster = Cluster::voters(3);
    cluster.crash(3, false);
    let distant = SupportTable::new(99, options(), cluster.now);
    for _ in 0..32 {
        let began = cluster.now;
        cluster.now = began + 4 * options().tick;
        for id in [1, 2] {
            let own = cluster.nodes[&id].support.as_ref().unwrap();
            own.begin_round(began);
            distant.receive((NodeId(id), StreamId(1)), &own.header(NodeId(3)), began);
            own.receive((NodeId(3), StreamId(1)), &distant.header(NodeId(id)), cluster.now);
        }
    }
    for _ in 0..options().election_ticks_range.1 {
        cluster.tick();
        cluster.process_all();
    }
    assert!([1, 2].iter().all(|id| cluster.network.iter().any(|it| it.from == *id)));
    cluster.deliver_all();
    assert_eq!(cluster.leader(), Some(1));
}
