//! A storage node for unit tests: one range on a real engine. Its consensus is a queue that the test holds and
//! releases, and its timestamp oracle is a counter.

use crate::api::{Admission, RequestDispatcher};
use crate::execution::deadlock::WaitForReporter;
use crate::execution::read::{ReadPool, Reader};
use crate::execution::txn::TransactionExecutor;
use crate::execution::write::Writer;
use crate::execution::{
    ExecutionState, ExecutionStates, LocalReplica, LocalReplicas, RequestError, TimestampSource,
};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings, Family, WriteBatch};
use rangedb_multiraft::store::{
    IndexCursor, Leadership, ProposeError, QuorumSpace, ReadBarrier, ReadError, Sequence,
    SupportRound, WrittenKeys,
};
use rangedb_mvcc::state::{AppliedState, RangeRecord as _};
use rangedb_proto::internal::v1::WriteCommand;
use rangedb_types::{
    Epoch, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, Span, Timestamp,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub const RANGE: RangeId = RangeId(1);
pub const EPOCH: Epoch = Epoch { version: 3, conf_version: 5 };
pub const SLICE_BYTES: u64 = 256 << 10;
/// The first timestamp of the oracle: late enough that "ten minutes ago" exists.
pub const BEGINNING: Timestamp = Timestamp::new(10_000_000, 0);

type Reply = oneshot::Sender<Result<(), ProposeError>>;

struct Consensus {
    leadership: Option<Leadership>,
    /// True while no leader is known.
    leaderless: bool,
    /// While true, proposals wait in `held`.
    is_holding: bool,
    held: Vec<(WriteCommand, Reply)>,
    descriptor: Arc<RangeDescriptor>,
}

/// A replica that leads until a test changes that.
pub struct FakeReplica {
    engine: Arc<dyn Engine>,
    consensus: Mutex<Consensus>,
    has_lease: AtomicBool,
    is_replaced_unawares: AtomicBool,
    read_index_succeeds: AtomicBool,
    metadata_generation: AtomicU64,
    largest_commit: AtomicU64,
    applied_index: AtomicU64,
    /// True if proposals that are held count as committed, as with a stalled engine.
    pub commits_held: AtomicBool,
    pub read_index_rounds: AtomicUsize,
    pub proposals: AtomicUsize,
    /// Notified at every proposal.
    pub proposed: Notify,
}

impl FakeReplica {
    fn new(engine: Arc<dyn Engine>) -> Self {
        let replicas = [(11, 1), (12, 2)].map(|(replica_id, node_id)| Replica {
            replica_id: ReplicaId(replica_id),
            node_id: NodeId(node_id),
            role: ReplicaRole::Voter,
        });
        let descriptor = RangeDescriptor {
            range_id: RANGE,
            span: Span { start: b"b".to_vec(), end: b"y".to_vec() },
            epoch: EPOCH,
            replicas: replicas.to_vec(),
        };
        let consensus = Consensus {
            leadership: Some(Leadership { term: 7, epoch: EPOCH }),
            leaderless: false,
            is_holding: false,
            held: Vec::new(),
            descriptor: Arc::new(descriptor),
        };
        Self {
            engine,
            consensus: Mutex::new(consensus),
            has_lease: AtomicBool::new(true),
            is_replaced_unawares: AtomicBool::new(false),
            read_index_succeeds: AtomicBool::new(true),
            metadata_generation: AtomicU64::new(0),
            largest_commit: AtomicU64::new(0),
            applied_index: AtomicU64::new(0),
            commits_held: AtomicBool::new(false),
            read_index_rounds: AtomicUsize::new(0),
            proposals: AtomicUsize::new(0),
            proposed: Notify::new(),
        }
    }

    pub fn set_lease(&self, has_lease: bool) {
        self.has_lease.store(has_lease, Ordering::SeqCst);
    }

    /// The lease goes on, as after a pause that the clock has missed, but no round confirms it.
    pub fn replace_unawares(&self) {
        self.is_replaced_unawares.store(true, Ordering::SeqCst);
        self.set_read_index_succeeds(false);
    }

    /// Whether ReadIndex rounds succeed.
    pub fn set_read_index_succeeds(&self, read_index_succeeds: bool) {
        self.read_index_succeeds.store(read_index_succeeds, Ordering::SeqCst);
    }

    /// From now on proposals wait.
    pub fn hold_proposals(&self) {
        self.consensus.lock().is_holding = true;
    }

    pub fn has_held_proposals(&self) -> bool {
        !self.consensus.lock().held.is_empty()
    }

    /// Applies the waiting proposals, and all later ones at once.
    pub fn release_proposals(&self) {
        let held = {
            let mut consensus = self.consensus.lock();
            consensus.is_holding = false;
            std::mem::take(&mut consensus.held)
        };
        for (write, reply) in held {
            self.apply(&write);
            let _ = reply.send(Ok(()));
        }
    }

    /// Begins a new term of the same leader. Waiting proposals are lost with an unknown outcome.
    pub fn next_term(&self) {
        let mut consensus = self.consensus.lock();
        let term = consensus.leadership.map_or(7, |leadership| leadership.term) + 1;
        consensus.leadership = Some(Leadership { term, epoch: EPOCH });
        consensus.leaderless = false;
        for (_, reply) in consensus.held.drain(..) {
            let _ = reply.send(Err(ProposeError::OutcomeUnknown));
        }
    }

    /// New bounds under the same leadership, as after a merge.
    pub fn change_bounds(&self) {
        let mut consensus = self.consensus.lock();
        let mut descriptor = (*consensus.descriptor).clone();
        descriptor.epoch.version += 1;
        let epoch = descriptor.epoch;
        consensus.leadership = consensus.leadership.map(|now| Leadership { epoch, ..now });
        consensus.descriptor = Arc::new(descriptor);
    }

    /// Steps down without a new leader, as during an election.
    pub fn lose_leader(&self) {
        self.step_down();
        self.consensus.lock().leaderless = true;
    }

    pub fn step_down(&self) {
        self.consensus.lock().leadership = None;
        self.set_lease(false);
    }

    fn apply(&self, write: &WriteCommand) {
        let mut batch = WriteBatch::new();
        let mut metadata = false;
        for mutation in &write.mutations {
            let family = Family::from_number(mutation.family).expect("a family");
            metadata |= matches!(family, Family::Meta | Family::RangeTombstone);
            match &mutation.value {
                Some(value) => batch.put(family, &mutation.key, value),
                None => batch.delete(family, &mutation.key),
            }
        }
        let max_version =
            Timestamp(self.largest_commit.load(Ordering::SeqCst).max(write.commit_version));
        let index = self.applied_index() + 1;
        AppliedState { index, max_version, ..AppliedState::default() }.put(&mut batch, RANGE);
        let bump = || {
            if metadata {
                self.metadata_generation.fetch_add(1, Ordering::SeqCst);
            }
        };
        bump();
        self.engine.write(&batch, Durability::Buffered).expect("the engine writes");
        self.largest_commit.fetch_max(write.commit_version, Ordering::SeqCst);
        self.applied_index.store(index, Ordering::SeqCst);
        bump();
    }
}

impl LocalReplica for FakeReplica {
    fn range_id(&self) -> RangeId {
        RANGE
    }

    fn replica_id(&self) -> ReplicaId {
        ReplicaId(11)
    }

    fn descriptor(&self) -> Arc<RangeDescriptor> {
        Arc::clone(&self.consensus.lock().descriptor)
    }

    fn leader(&self) -> Option<Replica> {
        let consensus = self.consensus.lock();
        let at = usize::from(consensus.leadership.is_none());
        consensus.descriptor.replicas.get(at).copied().filter(|_| !consensus.leaderless)
    }

    fn is_stalled(&self) -> bool {
        false
    }

    fn leadership(&self) -> Option<Leadership> {
        self.consensus.lock().leadership
    }

    fn lease_holds(&self, term: u64) -> bool {
        self.has_lease.load(Ordering::SeqCst)
            && self.leadership().is_some_and(|leadership| leadership.term == term)
    }

    fn request_round(&self, _term: u64) -> Option<SupportRound> {
        self.is_replaced_unawares.load(Ordering::SeqCst).then(SupportRound::default)
    }

    fn await_round(&self, _term: u64, _round: SupportRound) -> BoxFuture<'_, bool> {
        async { false }.boxed()
    }

    fn read_index(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        self.read_index_rounds.fetch_add(1, Ordering::SeqCst);
        let read_index_succeeds =
            self.read_index_succeeds.load(Ordering::SeqCst) && self.leadership().is_some();
        async move { if read_index_succeeds { Ok(()) } else { Err(ReadError::NotLeader) } }.boxed()
    }

    fn propose(
        &self,
        leadership: Leadership,
        write: WriteCommand,
    ) -> BoxFuture<'static, Result<(), ProposeError>> {
        self.proposals.fetch_add(1, Ordering::SeqCst);
        let (reply, outcome) = oneshot::channel();
        let mut consensus = self.consensus.lock();
        if consensus.leadership.is_none_or(|now| now.term != leadership.term) {
            let _ = reply.send(Err(ProposeError::NotLeader));
        } else if consensus.is_holding {
            consensus.held.push((write, reply));
        } else {
            self.apply(&write);
            let _ = reply.send(Ok(()));
        }
        drop(consensus);
        self.proposed.notify_waiters();
        async move { outcome.await.unwrap_or(Err(ProposeError::OutcomeUnknown)) }.boxed()
    }

    fn propose_until_committed(
        &self,
        leadership: Leadership,
        write: WriteCommand,
        barrier: ReadBarrier,
        _: Option<Sequence>,
    ) -> BoxFuture<'static, Result<(), ProposeError>> {
        let version = write.commit_version;
        let outcome = self.propose(leadership, write).inspect(|_| drop(barrier));
        if !self.has_held_proposals() {
            return outcome.boxed();
        }
        let settled = tokio::spawn(outcome);
        if self.commits_held.load(Ordering::SeqCst) {
            self.largest_commit.fetch_max(version, Ordering::SeqCst);
            return async { Ok(()) }.boxed();
        }
        settled.map(|it| it.unwrap_or(Err(ProposeError::Stopping))).boxed()
    }

    fn applied_index(&self) -> u64 {
        self.applied_index.load(Ordering::SeqCst)
    }

    fn closed_timestamp(&self, _: u64) -> Timestamp {
        Timestamp::ZERO
    }

    fn index_cursor(&self) -> IndexCursor {
        IndexCursor::default()
    }

    fn written_keys(&self, _: u64, _: u64, _: Timestamp) -> Option<WrittenKeys> {
        None
    }

    fn largest_commit(&self) -> Timestamp {
        Timestamp(self.largest_commit.load(Ordering::SeqCst))
    }

    fn metadata_generation(&self) -> u64 {
        self.metadata_generation.load(Ordering::SeqCst)
    }
}

struct OneReplica(Arc<FakeReplica>);

impl LocalReplicas for OneReplica {
    fn replica(&self, range_id: RangeId) -> Option<Arc<dyn LocalReplica>> {
        (range_id == RANGE).then(|| Arc::clone(&self.0) as Arc<dyn LocalReplica>)
    }

    fn overlapping(&self, span: &Span) -> Vec<RangeDescriptor> {
        let descriptor = self.0.descriptor();
        if descriptor.span.overlaps(span) { vec![(*descriptor).clone()] } else { Vec::new() }
    }

    fn quorum_space(&self, _: &RangeDescriptor) -> QuorumSpace {
        QuorumSpace::Available
    }
}

/// An oracle that counts.
pub struct FakeOracle {
    last: AtomicU64,
    is_unavailable: AtomicBool,
    /// If not empty, the next timestamps, the last one first.
    pub next: Mutex<Vec<Timestamp>>,
}

impl FakeOracle {
    pub fn set_unavailable(&self, is_unavailable: bool) {
        self.is_unavailable.store(is_unavailable, Ordering::SeqCst);
    }

    pub fn jump_to(&self, at: Timestamp) {
        self.last.fetch_max(at.0, Ordering::SeqCst);
    }

    pub fn now(&self) -> Timestamp {
        Timestamp(self.last.fetch_add(1, Ordering::SeqCst) + 1)
    }
}

impl TimestampSource for FakeOracle {
    fn request(
        &self,
        is_aligned: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Timestamp, RequestError>> {
        async move {
            if self.is_unavailable.load(Ordering::SeqCst) {
                // tidy: an unavailable oracle does not answer before the deadline.
                tokio::time::sleep_until(deadline).await;
                return Err(RequestError::NoTimestamp("away".to_owned()));
            }
            if is_aligned {
                self.jump_to(self.now().align_up().prev());
            }
            let planned = self.next.lock().pop();
            Ok(planned.unwrap_or_else(|| self.now()))
        }
        .boxed()
    }

    fn latest_seen(&self) -> Timestamp {
        Timestamp(self.last.load(Ordering::SeqCst))
    }

    fn disconnected(&self) -> BoxFuture<'_, ()> {
        if self.is_unavailable.load(Ordering::SeqCst) {
            return std::future::ready(()).boxed();
        }
        std::future::pending().boxed()
    }
}

/// All parts of a storage node between the wire and consensus.
pub struct TestNode {
    pub engine: Arc<dyn Engine>,
    pub replica: Arc<FakeReplica>,
    pub oracle: Arc<FakeOracle>,
    pub replicas: Arc<dyn LocalReplicas>,
    pub states: Arc<ExecutionStates>,
    pub pool: Arc<ReadPool>,
    pub query_pool: Arc<ReadPool>,
    pub reader: Arc<Reader>,
    pub writer: Arc<Writer>,
    pub executor: Arc<TransactionExecutor>,
    pub dispatcher: Arc<RequestDispatcher>,
    _dir: tempfile::TempDir,
}

impl TestNode {
    pub fn start() -> Self {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let engine = rangedb_engine::open(
            EngineKind::RocksDb,
            &dir.path().join("data"),
            &EngineSettings::default(),
        )
        .expect("an engine");
        let replica = Arc::new(FakeReplica::new(Arc::clone(&engine)));
        let oracle = Arc::new(FakeOracle {
            last: AtomicU64::new(BEGINNING.0),
            is_unavailable: AtomicBool::new(false),
            next: Mutex::default(),
        });
        let replicas: Arc<dyn LocalReplicas> = Arc::new(OneReplica(Arc::clone(&replica)));
        let states = Arc::new(ExecutionStates::default());
        let pool = Arc::new(ReadPool::start(2).expect("threads"));
        let query_pool = Arc::new(ReadPool::start_for_queries(1).expect("threads"));
        let timestamps = Arc::clone(&oracle) as Arc<dyn TimestampSource>;
        let tasks = TaskTracker::new();
        let reader = Reader::new(
            Arc::clone(&engine),
            Arc::clone(&pool),
            Arc::clone(&query_pool),
            timestamps,
            tasks.clone(),
            SLICE_BYTES,
        );
        let writer = Writer::new(Arc::clone(&reader));
        let executor =
            TransactionExecutor::new(Arc::clone(&reader), Arc::new(WaitForReporter::default()));
        let dispatcher = RequestDispatcher::new(
            Arc::clone(&replicas),
            Arc::clone(&states),
            Arc::clone(&reader),
            Arc::clone(&executor),
            (tasks, CancellationToken::new()),
            Admission::unlimited(),
        );
        Self {
            engine,
            replica,
            oracle,
            replicas,
            states,
            pool,
            query_pool,
            reader,
            writer,
            executor,
            dispatcher,
            _dir: dir,
        }
    }

    /// The execution state of the range.
    pub fn state(&self) -> Arc<ExecutionState> {
        self.states.get_or_create(RANGE, ReplicaId(11))
    }
}

/// A job that has answered may still hold the engine. It must not close RocksDB while the process runs its exit handlers.
impl Drop for TestNode {
    fn drop(&mut self) {
        self.pool.stop();
        self.query_pool.stop();
    }
}

/// Waits until `done`, for at most ten seconds.
pub async fn until(what: &str, done: impl Fn() -> bool) {
    let limit = Instant::now() + std::time::Duration::from_secs(10);
    while !done() {
        assert!(Instant::now() < limit, "waited too long until {what}");
        tokio::task::yield_now().await;
    }
}
