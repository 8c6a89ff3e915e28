//! Replicas that defer syncs, and rejoin after a power failure.

use super::{Cluster, write_of};
use crate::Input;
use crate::command::{CheckPlan, is_deferrable};
use raft::eraftpb::{Message, MessageType};
use rangedb_engine::Family;
use rangedb_types::ReplicaId;

/// Far more than an election takes.
const TICKS: u32 = 100;
const WRITES: u64 = 5;

impl Cluster {
    fn deferring(nodes: &[u64]) -> Self {
        let mut cluster = Self::voters(3);
        cluster.deferring = nodes.to_vec();
        (1..=3).for_each(|id| cluster.start(id));
        cluster
    }

    fn pass_ticks(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.tick();
            self.deliver_all();
        }
    }

    /// Proposes writes that the follower acknowledges and does not apply, so that its data is not ahead of its log.
    fn write_unapplied(&mut self, leader: u64, follower: u64, first: u64) {
        self.nodes.get_mut(&follower).expect("a node of the cluster").stalled = Some(Vec::new());
        for value in first..first + WRITES {
            self.propose(leader, value);
            self.deliver_all();
        }
    }

    fn cycle_power(&mut self, id: u64, nonce: u64) {
        self.crash(id, true);
        self.nodes.get_mut(&id).expect("a node of the cluster").stalled = None;
        self.start(id);
        self.replica(id).start_rejoining(nonce);
    }

    fn unsynced_entries(&mut self, id: u64) -> u64 {
        self.replica(id).last_index() - self.nodes[&id].disk.synced_last_index()
    }
}

/// A cluster with a leader, and the ids of that leader and its followers.
fn led_cluster() -> (Cluster, [u64; 3]) {
    let mut cluster = Cluster::deferring(&[1, 2, 3]);
    let leader = cluster.elect();
    cluster.pass_ticks(5);
    (cluster, [leader, 1 + leader % 3, 1 + (leader + 1) % 3])
}

#[test]
fn only_writes_of_committed_versions_are_deferrable() {
    assert!(is_deferrable(&write_of(1)));
    assert!(!is_deferrable(&write_of(0)), "a rollback record or a fence");
    for (family, has_value) in [
        (Family::Lock, true),
        (Family::Lock, false),
        (Family::Write, false),
        (Family::RangeTombstone, true),
        (Family::Meta, true),
    ] {
        let (mut write, mut other) = (write_of(1), write_of(1).mutations.remove(0));
        (other.family, other.value) = (family.number(), other.value.filter(|_| has_value));
        write.mutations.push(other);
        assert!(!is_deferrable(&write), "{family:?}");
    }
}

#[test]
fn a_sync_is_deferred_only_if_leader_and_replica_allow_it() {
    for nodes in [&[1, 2, 3][..], &[1, 2], &[3]] {
        let mut cluster = Cluster::deferring(nodes);
        let leader = cluster.elect();
        cluster.propose(leader, 1);
        cluster.pass_ticks(2);
        for id in 1..=3 {
            let defers = nodes.contains(&leader) && nodes.contains(&id);
            assert_eq!(cluster.unsynced_entries(id), u64::from(defers), "{id} of {nodes:?}");
        }
        let plan = CheckPlan { check_id: 1, slice: None };
        cluster.step(
            leader,
            Input::ConsistencyCheck { epoch_version: 1, plan, reply: Box::new(|_| {}) },
        );
        cluster.pass_ticks(2);
        assert!((1..=3).all(|id| cluster.unsynced_entries(id) == 0), "other entries sync all");
    }
}

#[test]
fn a_rejoining_replica_elects_no_leader_until_it_has_its_entries_again() {
    let (mut cluster, [leader, follower, other]) = led_cluster();
    cluster.crash(other, false);
    cluster.write_unapplied(leader, follower, 1);
    assert_eq!(cluster.results.lock().len() as u64, WRITES);
    assert_eq!(cluster.unsynced_entries(follower), WRITES);
    cluster.crash(leader, false);
    cluster.cycle_power(follower, 7);
    cluster.start(other);
    for _ in 0..TICKS {
        cluster.pass_ticks(1);
        assert_eq!(cluster.leader(), None);
    }
    cluster.start(leader);
    assert_eq!(cluster.elect(), leader, "only this replica has the entries");
    cluster.pass_ticks(20);
    assert!(!cluster.replica(follower).is_rejoining());
    cluster.crash(leader, false);
    cluster.elect();
    assert!(cluster.nodes.values().all(|node| node.applied.len() as u64 == WRITES));
}

#[test]
fn a_quiescent_leader_sends_lost_entries_again_to_both_followers_without_a_new_write() {
    let (mut cluster, [leader, one, other]) = led_cluster();
    cluster.nodes.get_mut(&other).expect("a node of the cluster").stalled = Some(Vec::new());
    cluster.write_unapplied(leader, one, 1);
    cluster.has_frames = true;
    let is_quiescent = (0..TICKS).any(|_| {
        cluster.pass_ticks(1);
        cluster.replica(leader).is_quiescent()
    });
    assert!(is_quiescent);
    let term = cluster.replica(leader).term();
    for id in [one, other] {
        cluster.cycle_power(id, 7);
    }
    cluster.pass_ticks(20);
    assert_eq!((cluster.leader(), cluster.replica(leader).term()), (Some(leader), term));
    for id in [one, other] {
        assert!(!cluster.replica(id).is_rejoining() && cluster.unsynced_entries(id) == 0);
        assert_eq!(cluster.nodes[&id].applied.len() as u64, WRITES);
    }
    cluster.step(leader, Input::TransferLeader { to: ReplicaId(one) });
    cluster.pass_ticks(5);
    assert_eq!(cluster.leader(), Some(one));
}

#[test]
fn an_answer_from_before_the_last_power_failure_ends_no_rejoining() {
    let (mut cluster, [leader, follower, _]) = led_cluster();
    cluster.cycle_power(follower, 7);
    cluster.tick();
    let is_answer = |it: &&Message| it.reject && it.get_msg_type() == MessageType::MsgHeartbeat;
    let answer = (0..TICKS).find_map(|_| {
        cluster.process_all();
        let answer = cluster.network.iter().find(is_answer).cloned();
        std::mem::take(&mut cluster.network).into_iter().for_each(|it| cluster.deliver(it));
        answer
    });
    cluster.pass_ticks(5);
    cluster.write_unapplied(leader, follower, 1);
    assert_eq!(cluster.unsynced_entries(follower), WRITES);
    cluster.crash(leader, false);
    cluster.cycle_power(follower, 8);
    cluster.deliver(answer.expect("the leader has answered"));
    cluster.pass_ticks(TICKS);
    assert!(cluster.replica(follower).is_rejoining());
}
