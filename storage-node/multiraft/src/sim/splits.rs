//! Splits at several keys in one entry.

use super::SimCluster;
use super::network::SnapshotTransfer;
use super::regressions::LEFT;
use crate::snapshot::SendJob;
use crate::store::sim_store::load_states;
use raft::eraftpb::{Message, MessageType};
use rangedb_engine::Engine as _;
use rangedb_mvcc::state::{RangeRecord as _, RangeState};
use rangedb_raft_log::RaftLog as _;
use rangedb_replica::command::{BoundaryChange, SplitPart};
use rangedb_replica::membership::conf_state;
use rangedb_types::RangeId;

/// The numbers of the split keys, which all lie inside the left range.
const KEY_NUMBERS: [u64; 5] = [2, 3, 5, 8, 11];

/// Proposes the split. Returns a follower that has committed it without applying it.
fn split_with_follower_behind() -> (SimCluster, usize, Vec<SplitPart>) {
    let mut cluster = SimCluster::healthy();
    cluster.rounds(10);
    let (at, _) = cluster.leader(LEFT).expect("it has a leader");
    let behind = (at + 1) % cluster.nodes.len();
    let plan = cluster.placement.split_plan(&KEY_NUMBERS, 3);
    let parts = plan.parts.clone();
    cluster.propose_boundary(at, LEFT, cluster.epoch(LEFT), BoundaryChange::Split(plan));
    cluster.rounds_without_applying(behind, 10);
    (cluster, behind, parts)
}

#[test]
fn all_parts_of_a_split_take_one_write_of_the_data_and_one_of_the_logs() {
    for writes in 0..=2 {
        let (mut cluster, at, parts) = split_with_follower_behind();
        let node = &mut cluster.nodes[at];
        let store = &mut node.running.as_mut().expect("the node runs").store;
        store.run_raft_thread(0, 1_000).expect("the store works");
        node.power.fail_after(writes, false);
        // The power fails in one of the two threads, or later.
        if store.run_apply_thread(0, 64).is_ok() {
            let _ = store.run_raft_thread(0, 1_000);
        }
        cluster.crash(at, false);
        let node = &cluster.nodes[at];
        for part in &parts {
            let state = RangeState::load(&*node.engine.snapshot(), part.new_range_id);
            let log = node.log.load(part.new_replica_ids[at]).expect("the disk works");
            let stored = (state.expect("it is in memory").is_some(), log.is_some());
            assert_eq!(stored, (writes >= 1, writes >= 2), "after {writes} writes");
        }
        cluster.start(at).expect("it starts");
        for SplitPart { new_range_id, key, .. } in &parts {
            cluster.until("a part", |cluster| {
                let handle = cluster.handle(at, *new_range_id);
                cluster.leader(*new_range_id).is_some()
                    && handle.is_some_and(|it| it.descriptor().span.start == *key)
            });
        }
    }
}

/// Regression: the parts of a split were on their way to the Raft thread, and a snapshot of a range that was split off one
/// of them found its keys free. A later snapshot of that part then deleted those keys.
#[test]
fn a_snapshot_does_not_take_the_keys_of_a_replica_that_a_split_has_just_made() {
    let (mut cluster, behind, parts) = split_with_follower_behind();
    let (part, plan) = (parts[2].new_range_id, cluster.split_plan(6));
    let (at, _) = cluster.leader(part).expect("it has a leader");
    let later = plan.parts[0].new_range_id;
    cluster.propose_boundary(at, part, cluster.epoch(part), BoundaryChange::Split(plan));
    cluster.rounds_without_applying(behind, 10);

    let (sender, receipt) = std::sync::mpsc::channel();
    let done = Box::new(move |is_installed| sender.send(is_installed).unwrap_or_default());
    let (from, job) = (cluster.nodes[at].id, snapshot_of(&cluster, later, at, behind));
    cluster.deliver_transfer(SnapshotTransfer { from, job, done }, true, true);
    // The snapshot precedes the new replicas in the inbox of the Raft thread.
    let store = &mut cluster.nodes[behind].running.as_mut().expect("the node runs").store;
    store.run_apply_thread(0, 64).expect("the store works");
    store.run_raft_thread(0, 1_000).expect("the store works");
    assert_eq!(receipt.try_recv(), Ok(false));
    cluster.until("the later range", |cluster| cluster.handle(behind, later).is_some());
}

fn snapshot_of(cluster: &SimCluster, range_id: RangeId, from: usize, to: usize) -> SendJob {
    let (data, to_node) = (cluster.nodes[from].engine.snapshot(), cluster.nodes[to].id);
    let mut states = load_states(&*data).expect("it is in memory").into_iter();
    let state = states.find(|it| it.descriptor.range_id == range_id).expect("the range exists");
    let (from_replica, descriptor, position) = (state.replica_id, state.descriptor, state.applied);
    let to_replica = descriptor.replica_on(to_node).expect("the node is a member").replica_id;
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgSnapshot);
    (message.from, message.to, message.term) =
        (from_replica.get(), to_replica.get(), position.term);
    let metadata = message.mut_snapshot().mut_metadata();
    (metadata.index, metadata.term) = (position.index, position.term);
    metadata.set_conf_state(conf_state(&descriptor.replicas));
    SendJob { to_node, to_replica, from_replica, descriptor, position, data, message, range: None }
}
