//! Misdirected, damaged and forged messages: a replica drops them and continues.

use super::Cluster;
use raft::eraftpb::{Entry, Message, MessageType};
use rangedb_types::{Random, SeededRandom};
use std::sync::atomic::Ordering;

/// The number of random messages in one run.
const MESSAGES: u64 = 4000;
const SEEDS: u64 = 20;

const KINDS: [MessageType; 10] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgSnapshot,
    MessageType::MsgTimeoutNow,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
];

fn message(kind: MessageType, (from, to): (u64, u64), term: u64) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    (message.from, message.to, message.term) = (from, to, term);
    message
}

/// A random number close to `near`, or close to an end of its type.
fn random_number(random: &mut SeededRandom, near: u64) -> u64 {
    match random.below(8) {
        0 => 0,
        1 => u64::MAX,
        2 => u64::MAX / 2 + random.below(3),
        3 => random.below(20),
        _ => (near + random.below(5)).saturating_sub(2),
    }
}

/// A random message. Its numbers are often plausible, so that many messages pass the checks.
fn random_message(random: &mut SeededRandom, cluster: &mut Cluster) -> Message {
    let to = 1 + random.below(3);
    let replica = cluster.replica(to);
    let (term, last, applied) = (replica.term(), replica.last_index(), replica.applied());
    let kind = KINDS[random.below(KINDS.len() as u64) as usize];
    let term = if random.below(4) == 0 { random_number(random, term) } else { term };
    let mut message = message(kind, (random.below(5), to), term);
    message.index = random_number(random, last);
    message.log_term = random_number(random, applied.term);
    message.commit = random_number(random, last);
    message.commit_term = random_number(random, applied.term);
    message.reject = random.below(3) == 0;
    message.reject_hint = random_number(random, last);
    message.request_snapshot = if random.below(4) == 0 { random_number(random, last) } else { 0 };
    message.priority = i64::try_from(random.below(3)).expect("small") - 1;
    if kind == MessageType::MsgAppend {
        for number in 0..random.below(4) {
            let index = message.index.saturating_add(1 + number + random.below(8) / 7);
            let entry = Entry { index, term: message.log_term, ..Entry::default() };
            message.mut_entries().push(entry);
        }
    }
    if kind == MessageType::MsgSnapshot {
        // The snapshot is outdated or has no members. Valid snapshots arrive by other means.
        let metadata = message.mut_snapshot().mut_metadata();
        metadata.index = random_number(random, last);
        metadata.term = random_number(random, applied.term);
    }
    message
}

/// Without the checks of the core, many of the random messages would make raft-rs panic.
#[test]
fn no_message_makes_a_replica_panic() {
    for seed in 1..=SEEDS {
        let mut random = SeededRandom::new(seed);
        let mut cluster = Cluster::voters(3);
        cluster.snapshots.may_be_requested.store(true, Ordering::Relaxed);
        cluster.elect();
        for number in 0..MESSAGES {
            let message = random_message(&mut random, &mut cluster);
            eprintln!("seed {seed}, message {number}: {message:?}");
            let to = message.to;
            cluster.deliver(message);
            cluster.process(to);
            // The random messages may have corrupted the replicas' state. This test only checks that they do not panic.
            cluster.network.clear();
            if random.below(10) == 0 {
                cluster.tick();
                cluster.process_all();
            }
        }
    }
}

#[test]
fn a_heartbeat_cannot_commit_missing_entries() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let follower = 1 + leader % 3;
    let term = cluster.replica(leader).term();
    let mut heartbeat = message(MessageType::MsgHeartbeat, (leader, follower), term);
    heartbeat.commit = 1 << 40;
    cluster.deliver(heartbeat);
    // The same from a leader of a later term, to the current leader.
    let mut heartbeat = message(MessageType::MsgHeartbeat, (follower, leader), term + 1);
    heartbeat.commit = cluster.replica(leader).last_index() + 1;
    cluster.deliver(heartbeat);
    cluster.deliver_all();
    assert_eq!(cluster.leader(), Some(leader), "a dropped message has no effect");
    cluster.propose(leader, 7);
    cluster.deliver_all();
    assert_eq!(cluster.results.lock().pop(), Some((7, Ok(()))));
}

/// A term at the end of its type would make further elections impossible.
#[test]
fn messages_with_implausible_terms_are_dropped() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let (follower, term) = (1 + leader % 3, cluster.replica(leader).term());
    for forged in [u64::MAX, u64::MAX / 2, term + (1 << 33)] {
        let answer = message(MessageType::MsgHeartbeatResponse, (follower, leader), forged);
        cluster.deliver(answer);
    }
    cluster.deliver_all();
    assert_eq!((cluster.leader(), cluster.replica(leader).term()), (Some(leader), term));
}

/// A `MsgTimeoutNow` from any other replica would start a campaign that overrides lease promises.
#[test]
fn only_the_leader_can_transfer_its_leadership() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let (to, other) = (1 + leader % 3, 1 + (leader + 1) % 3);
    // During the start-up silence, replicas neither vote nor accept a transfer.
    for _ in 0..silence_ticks() {
        cluster.tick();
        cluster.deliver_all();
    }
    let term = cluster.replica(leader).term();
    for forged in [(other, term), (other, term + 1), (leader, term + 1)] {
        let (from, term) = forged;
        cluster.deliver(message(MessageType::MsgTimeoutNow, (from, to), term));
        cluster.deliver_all();
        assert_eq!(cluster.leader(), Some(leader), "{forged:?}");
    }
    cluster.deliver(message(MessageType::MsgTimeoutNow, (leader, to), term));
    cluster.deliver_all();
    assert_eq!(cluster.leader(), Some(to), "the leader can transfer its leadership");
}

/// The number of ticks after which the start-up silence is over.
fn silence_ticks() -> u32 {
    u32::try_from(super::options().election_ticks).expect("a small number") + 1
}
