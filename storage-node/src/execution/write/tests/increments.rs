//! Increments: their rounds, refusals and retries.

use super::*;
use crate::execution::IncrementRefusal;
use crate::execution::keyspaces::{Eviction, KeyspaceRule};
use crate::execution::txn::TransactionStep;
use futures::future::join_all;
use rangedb_mvcc::txn::{Transaction, WriteOp};
use rangedb_proto::internal::v1::KeyspaceAllowance;
use rangedb_types::TransactionId;
use tokio_util::task::TaskTracker;

const KEY: Bytes = Bytes::from_static(b"k");
const NOT_A_NUMBER: RequestError = RequestError::IncrementRefused(IncrementRefusal::NotANumber);

/// A node whose key `k` is incremented. On the one thread of a test, what is submitted without an await between shares
/// a round.
struct Counter {
    node: TestNode,
    incrementer: Arc<Incrementer>,
}

impl Counter {
    fn start() -> Self {
        let node = TestNode::start();
        let incrementer = Incrementer::new(Arc::clone(&node.writer), TaskTracker::new());
        Self { node, incrementer }
    }

    /// The first attempt of a new request.
    fn request(&self, delta: i64) -> Increment {
        let seen = self.node.oracle.now();
        let (target, identity) = (self.node.target(), first(seen.0.into(), seen));
        Increment { target, key: KEY, delta, ttl_ms: 0, identity, deadline: Instant::now() + SOON }
    }

    fn retry(&self, request: &Increment) -> Increment {
        let identity = again(request.identity);
        Increment { identity, target: self.node.target(), ..request.clone() }
    }

    async fn round(&self, requests: &[Increment]) -> Vec<IncrementResult> {
        let submitted = requests.iter().map(|request| self.incrementer.submit(request.clone()));
        join_all(submitted.collect::<Vec<_>>()).await
    }

    async fn send(&self, request: Increment) -> Result<i64, RequestError> {
        self.incrementer.submit(request).await.map(|sum| sum.value)
    }

    /// Submits a request, and waits until its proposal is held.
    async fn hold(&self, request: Increment) -> impl Future<Output = IncrementResult> + use<> {
        self.node.replica.hold_proposals();
        let held = self.incrementer.submit(request);
        until("it is proposed", || self.node.replica.has_held_proposals()).await;
        held
    }

    fn proposals(&self) -> usize {
        self.node.replica.proposals.load(Ordering::SeqCst)
    }

    fn jump(&self, ms: u64) {
        self.node.oracle.jump_to(Timestamp::new(BEGINNING.physical_ms() + ms, 0));
    }
}

fn values(results: Vec<IncrementResult>) -> Vec<Result<i64, RequestError>> {
    results.into_iter().map(|result| result.map(|sum| sum.value)).collect()
}

#[tokio::test]
async fn increments_that_wait_for_the_latch_share_a_proposal() {
    let counter = Counter::start();
    let held = counter.hold(counter.request(1)).await;
    let waiting: Vec<_> =
        (0..300).map(|_| counter.incrementer.submit(counter.request(1))).collect();
    counter.node.replica.release_proposals();
    assert_eq!(held.await.unwrap().value, 1);
    assert_eq!(values(join_all(waiting).await), (2..=301).map(Ok).collect::<Vec<_>>());
    assert_eq!(counter.proposals(), 3, "the first one, a full round, and the rest");
    assert_eq!(counter.node.value("k").await.as_deref(), Some("301"));
    assert!(counter.node.state().latches.is_empty());
}

#[tokio::test]
async fn a_refused_increment_changes_nothing_for_the_others() {
    let counter = Counter::start();
    let requests = [i64::MAX, 1, -1, i64::MIN, i64::MIN].map(|delta| counter.request(delta));
    let overflow = |value, delta| {
        Err(RequestError::IncrementRefused(IncrementRefusal::Overflow { value, delta }))
    };
    assert_eq!(
        values(counter.round(&requests).await),
        [Ok(i64::MAX), overflow(i64::MAX, 1), Ok(i64::MAX - 1), Ok(-2), overflow(-2, i64::MIN)]
    );
    assert_eq!(counter.node.value("k").await.as_deref(), Some("-2"));
    let version = counter.node.put("k", "seven").await;
    assert_eq!(counter.send(counter.request(1)).await, Err(NOT_A_NUMBER));
    let stored = counter.node.read("k", counter.node.oracle.now()).await;
    assert_eq!(stored, Some(("seven".into(), version)));
}

#[tokio::test]
async fn an_overflow_is_not_reported_if_the_increments_before_it_are_lost() {
    let counter = Counter::start();
    counter.node.replica.hold_proposals();
    let both = [i64::MAX, 1].map(|delta| counter.incrementer.submit(counter.request(delta)));
    until("they are proposed", || counter.node.replica.has_held_proposals()).await;
    counter.node.replica.next_term();
    let results = join_all(both).await;
    assert!(matches!(results[0], Err(RequestError::OutcomeUnknown(_))), "{results:?}");
    assert!(matches!(results[1], Err(RequestError::NotReady(_))), "{results:?}");
}

#[tokio::test]
async fn every_retry_of_a_round_returns_its_own_number() {
    let counter = Counter::start();
    let requests = [1, 10, 100].map(|delta| counter.request(delta));
    let results = counter.round(&requests).await;
    assert_eq!(values(results.clone()), [Ok(1), Ok(11), Ok(111)]);
    counter.node.put("k", "no number any more").await;
    counter.node.replica.next_term();
    let proposals = counter.proposals();
    let retries = requests.each_ref().map(|request| counter.retry(request));
    assert_eq!(counter.round(&retries).await, results);
    assert_eq!(counter.proposals(), proposals);
    let version = results[0].clone().unwrap().version;
    assert_eq!(counter.node.status("k", requests[0].identity).await, Ok(Some(version)));
}

#[tokio::test]
async fn a_first_attempt_beside_or_after_its_retry_counts_once() {
    let counter = Counter::start();
    assert_eq!(counter.send(counter.request(1)).await, Ok(1));
    let (beside, after, other) = (counter.request(1), counter.request(1), counter.request(1));
    let round = [counter.retry(&after), beside.clone(), other, counter.retry(&beside)];
    assert_eq!(values(counter.round(&round).await), [Ok(2), Ok(3), Ok(4), Ok(3)]);
    assert_eq!(values(counter.round(&[counter.request(1), after]).await), [Ok(5), Ok(2)]);
    assert_eq!(counter.node.value("k").await.as_deref(), Some("5"));
}

#[tokio::test]
async fn a_refused_retry_fences_off_its_first_attempt() {
    let counter = Counter::start();
    counter.node.put("k", "text").await;
    let late = counter.request(1);
    for _ in 0..2 {
        assert_eq!(counter.send(counter.retry(&late)).await, Err(NOT_A_NUMBER));
    }
    counter.node.put("k", "5").await;
    let results = counter.round(&[late, counter.request(1)]).await;
    assert_eq!(values(results), [Err(RequestError::Fenced), Ok(6)]);
}

#[tokio::test]
async fn a_refused_retry_returns_the_number_of_an_attempt_that_precedes_its_fence() {
    let counter = Counter::start();
    counter.node.put("k", &i64::MAX.to_string()).await;
    let late = counter.request(1);
    let results = counter.round(&[counter.retry(&late), counter.request(-5), late]).await;
    assert_eq!(values(results), [Ok(i64::MAX - 4), Ok(i64::MAX - 5), Ok(i64::MAX - 4)]);
}

#[tokio::test]
async fn the_time_to_live_is_set_by_the_increment_that_creates_the_key() {
    let counter = Counter::start();
    let living = |ttl_ms| Increment { ttl_ms, ..counter.request(1) };
    assert_eq!(values(counter.round(&[living(1_000), living(9_000)]).await), [Ok(1), Ok(2)]);
    counter.jump(900);
    assert_eq!(values(counter.round(&[living(9_000), living(0)]).await), [Ok(3), Ok(4)]);
    counter.jump(1_001);
    assert_eq!(counter.node.value("k").await, None);
    assert_eq!(counter.send(living(0)).await, Ok(1), "an expired key counts as 0");
    assert_eq!(counter.send(living(1_000)).await, Ok(2));
    counter.jump(60_000);
    assert_eq!(counter.node.value("k").await.as_deref(), Some("2"));
}

#[tokio::test]
async fn an_intent_blocks_increments_but_not_the_answer_to_a_retry() {
    let counter = Counter::start();
    let applied = counter.request(1);
    assert_eq!(counter.send(applied.clone()).await, Ok(1));
    let (node, start_ts) = (&counter.node, counter.node.oracle.now());
    let transaction = Transaction {
        id: TransactionId::new(start_ts),
        snapshot_ts: start_ts,
        primary: KEY.to_vec(),
        lifetime_ms: 3_000,
        sequence: 1,
        acquired_digest: 0,
        is_aligned: false,
        link: None,
    };
    let writes = vec![(KEY, WriteOp::Put { value: "9".into(), ttl_ms: 0 })];
    let lock = TransactionStep::Acquire { transaction, writes, value_bytes_max: 0 };
    node.executor.execute(node.target(), lock, Instant::now() + SOON).await.unwrap();
    let results = values(counter.round(&[counter.request(1), counter.retry(&applied)]).await);
    assert!(matches!(results[..], [Err(RequestError::KeyLocked { .. }), Ok(1)]), "{results:?}");
}

#[tokio::test]
async fn an_increment_that_times_out_in_the_queue_is_never_applied() {
    let counter = Counter::start();
    let held = counter.hold(counter.request(1)).await;
    let hasty = Increment { deadline: Instant::now(), ..counter.request(100) };
    let [hasty, patient] = [hasty, counter.request(1)].map(|it| counter.incrementer.submit(it));
    assert!(matches!(hasty.await, Err(RequestError::NotReady(_))));
    counter.node.replica.release_proposals();
    assert_eq!(values(vec![held.await, patient.await]), [Ok(1), Ok(2)]);
}

#[tokio::test]
async fn a_full_key_space_refuses_new_increments_but_not_the_answer_to_a_retry() {
    let counter = Counter::start();
    let applied = counter.request(1);
    assert_eq!(counter.send(applied.clone()).await, Ok(1));
    let (prefix, eviction) = (KEY.to_vec(), Eviction::None);
    let rule = KeyspaceRule { prefix, bytes_max: 1, eviction, ttl_default_ms: 0 };
    let keyspaces = &counter.node.states.keyspaces;
    let granted = KeyspaceAllowance { growth_bytes_max: 1, ..KeyspaceAllowance::default() };
    keyspaces.update(1, vec![(rule, Some(granted))]);
    let retries = [applied, counter.request(1)].map(|request| {
        let mut retry = counter.retry(&request);
        let range = retry.target.led_range();
        retry.target.keyspaces =
            keyspaces.admit(range, true, &[], |data| data.put(b"k", b"1", &mut 0)).unwrap();
        retry
    });
    let full = RequestError::KeyspaceFull { quota: "".into() };
    assert_eq!(values(counter.round(&retries).await), [Ok(1), Err(full)]);
}
