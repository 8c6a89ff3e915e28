//! Steps that wait in the wait table.

use super::*;
use crate::execution::deadlock::{Deadlock, WaitForEdges, WaitForGraph, transactions_of};
use crate::execution::state::WaitKind;
use parking_lot::Mutex;
use rangedb_types::NodeId;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use tokio::task::JoinHandle;

#[tokio::test]
async fn a_lock_whose_proposal_outlasts_its_call_keeps_its_place() {
    let node = TestNode::start();
    let (state, keys) = (node.state(), [bytes("c")]);
    let [own, other] = [(); 2].map(|()| node.oracle.now());
    let _earlier_calls = [own, other].map(|id| state.waiters.join(WaitKind::Lock, id, &keys));
    let step = TransactionStep::Acquire {
        transaction: transaction(own, "c"),
        writes: puts(&["c"], "1"),
        value_bytes_max: 0,
    };
    node.replica.hold_proposals();
    let (result, ()) = tokio::join!(node.execute(step.clone()), async {
        until("the lock is proposed", || node.replica.has_held_proposals()).await;
        tokio::time::pause();
    });
    assert!(matches!(result, Err(RequestError::OutcomeUnknown(_))), "{result:?}");
    assert_eq!(state.waiters.first(WaitKind::Lock, &keys), Some(own));
    tokio::time::resume();
    node.replica.release_proposals();
    node.execute(step).await.unwrap();
    assert_eq!(state.waiters.first(WaitKind::Lock, &keys), Some(other));
}

/// The wait-for graph, as the detector keeps it.
#[derive(Default)]
struct Edges {
    graph: Mutex<WaitForGraph>,
    deadlocks: Mutex<Vec<Deadlock>>,
    /// Each edge that was added or removed.
    changed: Mutex<Vec<(Timestamp, Timestamp)>>,
}

impl WaitForEdges for Edges {
    fn add(&self, waiter: Timestamp, holder: Timestamp) {
        self.deadlocks.lock().extend(self.graph.lock().add(NodeId(1), waiter, holder));
        self.changed.lock().push((waiter, holder));
    }

    fn remove(&self, waiter: Timestamp, holder: Timestamp) {
        self.graph.lock().remove(NodeId(1), waiter, holder);
        self.changed.lock().push((waiter, holder));
    }
}

/// Transactions that lock keys, each in a task of its own.
struct Waiters {
    node: TestNode,
    edges: Arc<Edges>,
    executor: Arc<TransactionExecutor>,
    /// The transactions whose tasks have run.
    woken: Arc<Mutex<BTreeSet<Timestamp>>>,
}

type Locking = JoinHandle<Result<StepResult, RequestError>>;

/// Longer than any test.
const HOUR: Duration = Duration::from_secs(3600);

impl Waiters {
    fn start() -> Self {
        let (node, edges) = (TestNode::start(), Arc::new(Edges::default()));
        let executor =
            TransactionExecutor::new(Arc::clone(&node.reader), Arc::<Edges>::clone(&edges));
        Self { node, edges, executor, woken: Arc::default() }
    }

    fn lock(&self, id: Timestamp, key: &str, time: Duration) -> Locking {
        let target =
            resolve_target(&self.node.replicas, &self.node.states, RANGE, EPOCH, Span::all);
        // Without a snapshot, the commits of earlier holders are no conflict.
        let transaction = Transaction { snapshot_ts: Timestamp::ZERO, ..transaction(id, key) };
        let writes = puts(&[key], "1");
        let step = TransactionStep::Acquire { transaction, writes, value_bytes_max: 0 };
        let (executor, woken) = (Arc::clone(&self.executor), Arc::clone(&self.woken));
        tokio::spawn(async move {
            let mut locking = pin!(executor.execute(target.unwrap(), step, Instant::now() + time));
            poll_fn(|context| {
                woken.lock().insert(id);
                locking.as_mut().poll(context)
            })
            .await
        })
    }

    /// Returns once the transaction sleeps in the queue.
    async fn wait_for(&self, id: Timestamp, key: &str) -> Locking {
        self.edges.changed.lock().clear();
        let locking = self.lock(id, key, HOUR);
        until("it waits", || self.edges.changed.lock().iter().any(|(from, _)| *from == id)).await;
        locking
    }

    async fn commit(&self, id: Timestamp, key: &str) {
        let (transaction, span) = (transaction(id, key), Span::of_key(key.as_bytes()));
        let (parts, writes, reads) = (vec![span.clone()], Vec::new(), ReadSet::default());
        let step = TransactionStep::CommitSpan { transaction, span, parts, writes, reads };
        self.node.execute(step).await.unwrap();
    }
}

/// The tasks that one commit wakes, also during the next second, and the wait-for edges that it changes.
async fn cost_of_a_commit(waiting: usize) -> (usize, usize) {
    let all = Waiters::start();
    let holder = all.node.oracle.now();
    all.lock(holder, "c", HOUR).await.unwrap().unwrap();
    let mut queue = Vec::new();
    for _ in 0..waiting {
        let id = all.node.oracle.now();
        queue.push((id, all.wait_for(id, "c").await));
    }
    all.woken.lock().clear();
    all.edges.changed.lock().clear();
    all.commit(holder, "c").await;
    let (first, locking) = queue.remove(0);
    locking.await.unwrap().unwrap();
    until("the next has seen it", || all.edges.changed.lock().iter().any(|it| it.1 == first)).await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(1)).await;
    tokio::time::resume();
    tokio::task::yield_now().await;
    let changed: BTreeSet<_> = all.edges.changed.lock().iter().copied().collect();
    (all.woken.lock().len(), changed.len())
}

#[tokio::test]
async fn a_commit_among_1500_waiters_wakes_no_more_tasks_than_among_15() {
    assert_eq!([cost_of_a_commit(15).await, cost_of_a_commit(1_500).await], [(2, 4); 2]);
}

#[tokio::test]
async fn a_deadlock_with_the_last_waiter_is_found_after_the_holder_has_changed() {
    let all = Waiters::start();
    let [holder, next, last, bystander] = [(); 4].map(|()| all.node.oracle.now());
    all.lock(holder, "c", HOUR).await.unwrap().unwrap();
    all.lock(last, "d", HOUR).await.unwrap().unwrap();
    let locking = all.wait_for(next, "c").await;
    let _waiting = [all.wait_for(bystander, "c").await, all.wait_for(last, "c").await];
    all.commit(holder, "c").await;
    locking.await.unwrap().unwrap();
    let _closing = all.wait_for(next, "d").await;
    until("the cycle is found", || !all.edges.deadlocks.lock().is_empty()).await;
    let found = all.edges.deadlocks.lock().remove(0);
    assert_eq!((found.victim, transactions_of(found.cycle.into_iter())), (last, vec![last, next]));
}

#[tokio::test]
async fn only_the_first_waiter_has_the_holder_checked() {
    let all = Waiters::start();
    let [holder, first, second] = [(); 3].map(|()| all.node.oracle.now());
    all.lock(holder, "c", HOUR).await.unwrap().unwrap();
    let head = all.wait_for(first, "c").await;
    let behind = all.wait_for(second, "c").await;
    // The next call of a transaction ends the earlier one.
    let _again = all.wait_for(second, "c").await;
    let behind = behind.await.unwrap();
    assert!(matches!(behind, Err(RequestError::Queued { .. })), "{behind:?}");
    all.node.oracle.jump_to(Timestamp::new(holder.physical_ms() + 10_000, 0));
    let head = head.await.unwrap();
    assert!(matches!(head, Err(RequestError::KeyLocked { .. })), "{head:?}");
}

#[tokio::test]
async fn a_lock_omits_the_values_that_exceed_its_limit() {
    let node = TestNode::start();
    let keys = ["c", "d", "e"];
    for (key, length) in keys.into_iter().zip([10, 2_000, 3_000]) {
        let transaction = transaction(node.oracle.now(), key);
        let (writes, reads) = (puts(&[key], &"x".repeat(length)), ReadSet::default());
        node.execute(TransactionStep::OnePhaseCommit { transaction, writes, reads }).await.unwrap();
    }
    let transaction = transaction(node.oracle.now(), "c");
    for (value_bytes_max, lengths) in [(0, [0, 0, 0]), (10, [10, 0, 0]), (2_000, [10, 2_000, 0])] {
        let (transaction, writes) = (transaction.clone(), puts(&keys, "1"));
        let step = TransactionStep::Acquire { transaction, writes, value_bytes_max };
        let Ok(StepResult::Acquired { keys, .. }) = node.execute(step).await else {
            panic!("locked")
        };
        let found = keys.iter().map(|it| (it.value.as_ref().unwrap().bytes.len(), it.is_omitted));
        assert_eq!(found.collect::<Vec<_>>(), lengths.map(|length| (length, length == 0)));
    }
}
