//! Simulation: the replicas of one range run in one thread, over a simulated network and simulated disks.
//!
//! Time is counted in ticks and randomness comes from a seed, so a seed reproduces its run exactly. Unless a test sets
//! `has_frames`, there is no support between the nodes, and thus no lease: the simulation of whole nodes in `multiraft`
//! has both.

mod batching;
mod bindings;
mod commit_answers;
mod disk;
mod engine_stalls;
mod frames;
mod guards;
mod invalid_messages;
mod lagging_follower;
mod lost_entries;
mod random_faults;
mod read_rounds;
mod rejoining;
mod sequences;

use self::disk::SimDisk;
use super::apply::{Applier, CommittedEntry, Outcome};
use super::log_storage::{LogStorage, SnapshotData, SnapshotSource};
use super::membership::conf_state;
use super::proposals::{CommitReply, WriteProposal};
use super::support::SupportTable;
use super::{INITIAL_POSITION, Input, Replica, ReplicaOptions};
use crate::error::ProposeError;
use parking_lot::Mutex;
use raft::eraftpb::{HardState, Message, MessageType};
use rangedb_engine::{BatchOp, Family, WriteBatch};
use rangedb_proto::internal::v1::{Mutation, WriteCommand};
use rangedb_raft_log::{LogPosition, LogState, LogWrite, RaftLog};
use rangedb_types::{
    Epoch, FeatureLevel, MonotonicTime, NodeId, RangeDescriptor, RangeId, Replica as Member,
    ReplicaId, ReplicaRole, Span, SupportedLevels, Timestamp,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Logs are never truncated in this simulation, so no snapshots are needed. They are tested elsewhere, with real
/// engines.
#[derive(Clone, Default)]
struct NoSnapshots {
    /// Requests for snapshots are not an error, for example because random messages may cause them.
    may_be_requested: Arc<AtomicBool>,
}

impl SnapshotSource for NoSnapshots {
    fn take(&self) -> Result<Option<SnapshotData>, String> {
        if self.may_be_requested.load(Ordering::Relaxed) {
            return Ok(None);
        }
        Err("no snapshots in this simulation".to_owned())
    }
}

/// One simulated node: a replica, its disk, and its applied writes.
struct SimNode {
    disk: Arc<SimDisk>,
    replica: Option<Replica>,
    support: Option<Arc<SupportTable>>,
    applier: Applier,
    /// The values of applied writes, in log order.
    applied: Vec<u64>,
    /// The entries that wait while the engine stalls.
    stalled: Option<Vec<CommittedEntry>>,
}

/// The results of writes, by their values.
type WriteResults = Arc<Mutex<Vec<(u64, Result<(), ProposeError>)>>>;

/// One range on several simulated nodes.
struct Cluster {
    nodes: BTreeMap<u64, SimNode>,
    network: Vec<Message>,
    now: MonotonicTime,
    results: WriteResults,
    answered_at_commit: Arc<Mutex<Vec<u64>>>,
    /// Running nodes exchange rounds and notices, so that followers are bound and idle ranges become quiescent.
    has_frames: bool,
    /// The number of processes that were started.
    starts: u64,
    /// Zero unless a test sets it: most tests expect effects without a passage of time.
    batch_delay: Duration,
    /// The nodes that sync on an interval. Their timers never fire.
    deferring: Vec<u64>,
    snapshots: NoSnapshots,
    logger: slog::Logger,
}

fn options() -> ReplicaOptions {
    ReplicaOptions::default()
}

fn member(id: u64, role: ReplicaRole) -> Member {
    Member { replica_id: ReplicaId(id), node_id: NodeId(id), role }
}

fn write_of(value: u64) -> WriteCommand {
    let mutation = Mutation {
        family: 3,
        key: vec![b'k'; 9].into(),
        value: Some(value.to_be_bytes().to_vec().into()),
    };
    WriteCommand {
        mutations: vec![mutation],
        commit_version: value,
        freed_bytes: 0,
        is_background: false,
    }
}

impl Cluster {
    fn new(members: &[Member]) -> Self {
        let descriptor = Arc::new(RangeDescriptor {
            range_id: RangeId(1),
            span: Span::all(),
            epoch: Epoch { version: 1, conf_version: 1 },
            replicas: members.to_vec(),
        });
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            network: Vec::new(),
            now: MonotonicTime(Duration::from_secs(100)),
            results: WriteResults::default(),
            answered_at_commit: Arc::default(),
            has_frames: false,
            starts: 0,
            batch_delay: Duration::ZERO,
            deferring: Vec::new(),
            snapshots: NoSnapshots::default(),
            logger: slog::Logger::root(slog::Discard, slog::o!()),
        };
        for member in members {
            let id = member.replica_id.get();
            let applier = Applier {
                replica_id: member.replica_id,
                descriptor: Arc::clone(&descriptor),
                applied: INITIAL_POSITION,
                largest_commit: Timestamp::ZERO,
                frozen: None,
                level: FeatureLevel::FIRST,
                freed_bytes: 0,
            };
            let disk = Arc::new(SimDisk::new(initial_log()));
            let (applied, stalled) = (Vec::new(), None);
            let node = SimNode { disk, replica: None, support: None, applier, applied, stalled };
            cluster.nodes.insert(id, node);
            cluster.start(id);
        }
        cluster
    }

    fn voters(count: u64) -> Self {
        let members: Vec<_> = (1..=count).map(|id| member(id, ReplicaRole::Voter)).collect();
        Self::new(&members)
    }

    /// Restarts all nodes with this delay.
    fn with_batch_delay(mut self, delay: Duration) -> Self {
        self.batch_delay = delay;
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.start(id);
        }
        self
    }

    /// Starts a node from the contents of its disk.
    fn start(&mut self, id: u64) {
        let sync_interval = self.deferring.contains(&id).then_some(Duration::from_secs(1));
        let node = self.nodes.get_mut(&id).expect("a node of the cluster");
        let mut state =
            node.disk.load(ReplicaId(id)).expect("the disk reads").expect("the log exists");
        state.hard_state.commit = state.hard_state.commit.max(node.applier.applied.index);
        let members = conf_state(&node.applier.descriptor.replicas);
        let log: Arc<dyn RaftLog> = Arc::clone(&node.disk) as Arc<dyn RaftLog>;
        let snapshots = Box::new(self.snapshots.clone());
        let storage = LogStorage::new(ReplicaId(id), log, snapshots, state, members);
        let options = ReplicaOptions { batch_delay: self.batch_delay, sync_interval, ..options() };
        // Support epochs are counted from the id of the process, and those of two processes must differ.
        self.starts += 1;
        let support = SupportTable::new(self.starts << 32, options, self.now);
        let support = node.support.insert(Arc::new(support));
        let replica = Replica::new(
            ReplicaId(id),
            Arc::clone(&node.applier.descriptor),
            storage.expect("the log reads"),
            node.applier.applied,
            Arc::clone(support),
            &self.logger,
            self.now,
        );
        node.replica = Some(replica.expect("raft starts"));
    }

    /// Ends the process of a node. Unsynced log entries may be lost. The applied state is kept, because entries are
    /// durable in the log before they are applied.
    fn crash(&mut self, id: u64, lose_unsynced: bool) {
        let node = self.nodes.get_mut(&id).expect("a node of the cluster");
        node.replica = None;
        if lose_unsynced {
            node.disk.crash();
        }
    }

    fn replica(&mut self, id: u64) -> &mut Replica {
        let node = self.nodes.get_mut(&id).expect("a node of the cluster");
        node.replica.as_mut().expect("the node runs")
    }

    fn leader(&self) -> Option<u64> {
        let running = self.nodes.iter().filter_map(|(id, node)| Some((id, node.replica.as_ref()?)));
        running
            .filter(|(_, replica)| replica.leadership_established())
            .max_by_key(|(_, replica)| replica.term())
            .map(|(id, _)| *id)
    }

    fn step(&mut self, id: u64, input: Input) {
        let now = self.now;
        self.replica(id).step(input, now);
    }

    fn propose(&mut self, id: u64, value: u64) {
        let results = Arc::clone(&self.results);
        let term = self.replica(id).term();
        let write = WriteProposal {
            sequence: None,
            term,
            epoch_version: 1,
            command: write_of(value),
            size_bytes: 32,
            reply: Box::new(move |result| results.lock().push((value, result))),
            on_commit: Some(self.commit_reply(value)),
        };
        self.step(id, Input::Propose(write));
    }

    fn commit_reply(&self, value: u64) -> CommitReply {
        let answered = Arc::clone(&self.answered_at_commit);
        Box::new(move || answered.lock().push(value))
    }

    /// Processes the effects of one node until there are none.
    fn process(&mut self, id: u64) {
        let now = self.now;
        for _ in 0..1000 {
            let node = self.nodes.get_mut(&id).expect("a node of the cluster");
            let Some(replica) = node.replica.as_mut() else { return };
            let mut apply = replica.take_deferred_entries(now).expect("the log reads");
            let Some(effects) = replica.ready(now) else {
                if apply.is_empty() {
                    return;
                }
                Self::apply(node, apply, now);
                continue;
            };
            self.network.extend(effects.send_now);
            apply.extend(effects.apply);
            node.disk
                .write(LogWrite { changes: effects.log }, effects.must_sync)
                .expect("the disk writes");
            let persisted = replica.persisted();
            for message in &persisted.send {
                let acknowledges = message.get_msg_type() == MessageType::MsgAppendResponse;
                if acknowledges && !message.reject && !self.deferring.contains(&id) {
                    let durable = node.disk.synced_last_index();
                    assert!(
                        message.index <= durable,
                        "{} is acknowledged, but only {durable} is synced",
                        message.index
                    );
                }
            }
            self.network.extend(persisted.send);
            apply.extend(persisted.apply);
            Self::apply(node, apply, now);
        }
        panic!("replica {id} always has further effects");
    }

    fn apply(node: &mut SimNode, entries: Vec<CommittedEntry>, now: MonotonicTime) {
        if let Some(waiting) = &mut node.stalled {
            waiting.extend(entries);
            return;
        }
        if entries.is_empty() {
            return;
        }
        let mut changes = Vec::new();
        for committed in entries {
            let mut batch = WriteBatch::new();
            let applied =
                node.applier.apply(&committed.entry, SupportedLevels::THIS_RELEASE, &mut batch);
            let (outcome, result) = applied.expect("the entry is valid");
            if let Outcome::ConfChanged(change) | Outcome::Removed(change) = outcome {
                changes.push(change);
            }
            for operation in batch.iter() {
                if let BatchOp::Put { family: Family::Write, value, .. } = operation {
                    node.applied.push(u64::from_be_bytes(value.try_into().expect("eight bytes")));
                }
            }
            for reply in committed.replies {
                reply(result.clone());
            }
        }
        let (position, descriptor) = (node.applier.applied, Arc::clone(&node.applier.descriptor));
        if let Some(replica) = node.replica.as_mut() {
            let frozen = node.applier.frozen.is_some();
            replica.step(Input::Applied { position, descriptor, changes, frozen }, now);
        }
    }

    fn process_all(&mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.process(id);
        }
    }

    fn deliver(&mut self, message: Message) {
        let to = message.to;
        let input = self.input_for(message);
        self.step_if_running(to, input);
    }

    fn step_if_running(&mut self, id: u64, input: Input) {
        if self.nodes.get(&id).is_some_and(|node| node.replica.is_some()) {
            self.step(id, input);
        }
    }

    /// Delivers messages until none is left.
    fn deliver_all(&mut self) {
        for _ in 0..1000 {
            self.process_all();
            if self.network.is_empty() {
                return;
            }
            for message in std::mem::take(&mut self.network) {
                self.deliver(message);
            }
        }
        panic!("messages never end");
    }

    fn tick(&mut self) {
        self.now = self.now + options().tick;
        if self.has_frames {
            self.exchange_frames();
        }
        for replica in self.nodes.values_mut().filter_map(|node| node.replica.as_mut()) {
            replica.tick(self.now);
        }
    }

    /// Advances the time, with a reliable network, until there is a leader.
    fn elect(&mut self) -> u64 {
        for _ in 0..200 {
            self.tick();
            self.deliver_all();
            if let Some(id) = self.leader() {
                return id;
            }
        }
        panic!("there is no leader after 200 ticks");
    }

    /// Checks that the applied writes of every node are a prefix of the longest list.
    fn assert_same_history(&self) {
        let longest =
            self.nodes.values().map(|node| &node.applied).max_by_key(|applied| applied.len());
        let longest = longest.expect("there are nodes");
        for (id, node) in &self.nodes {
            assert_eq!(node.applied[..], longest[..node.applied.len()], "replica {id} diverged");
        }
    }
}

fn initial_log() -> LogState {
    let LogPosition { index, term } = INITIAL_POSITION;
    let hard_state = HardState { term, commit: index, ..HardState::default() };
    LogState { hard_state, truncated: INITIAL_POSITION, last_index: INITIAL_POSITION.index }
}
