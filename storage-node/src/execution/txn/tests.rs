mod from_memory;
mod increments;
mod links;
mod waiting;

use super::*;
use crate::execution::read::{ReadAt, ReadSource};
use crate::execution::{LocalReplica as _, RequestError, resolve_target};
use crate::testing::{EPOCH, RANGE, TestNode, until};
use bytes::Bytes;
use rangedb_engine::Family;
use rangedb_mvcc::Mutation;
use rangedb_mvcc::state::{GcState, RangeRecord as _};
use rangedb_mvcc::txn::{
    FinalOutcome, PrimaryStatus, PrimaryStatusQuery, SecondaryStatus, Transaction, WriteOp,
};
use rangedb_types::{Span, Timestamp, TransactionId};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

const SOON: Duration = Duration::from_secs(10);

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

const fn final_outcome(id: TransactionId, commit_ts: Option<Timestamp>) -> FinalOutcome {
    FinalOutcome { id, primary: None, commit_ts }
}

fn transaction(start_ts: Timestamp, primary: &str) -> Transaction {
    let id = TransactionId::new(start_ts);
    Transaction {
        id,
        snapshot_ts: start_ts,
        primary: primary.into(),
        lifetime_ms: 3_000,
        sequence: 1,
        acquired_digest: 0,
        is_aligned: false,
        link: None,
    }
}

fn one_phase_commit(id: Timestamp, keys: &[&str], reads: ReadSet) -> TransactionStep {
    TransactionStep::OnePhaseCommit {
        transaction: transaction(id, keys[0]),
        writes: puts(keys, "1"),
        reads,
    }
}

fn puts(keys: &[&str], value: &str) -> Vec<(Bytes, WriteOp)> {
    let put = || WriteOp::Put { value: bytes(value), ttl_ms: 0 };
    keys.iter().map(|key| (bytes(key), put())).collect()
}

impl TestNode {
    async fn execute(&self, action: TransactionStep) -> Result<StepResult, RequestError> {
        let target = resolve_target(&self.replicas, &self.states, RANGE, EPOCH, Span::all).unwrap();
        self.executor.execute(target, action, Instant::now() + SOON).await
    }

    async fn prewrite(
        &self,
        id: Timestamp,
        keys: &[&str],
        value: &str,
    ) -> Result<StepResult, RequestError> {
        let writes = puts(keys, value);
        let transaction = transaction(id, keys[0]);
        self.execute(TransactionStep::Prewrite {
            transaction,
            writes,
            secondaries: None,
            commit_before: None,
            waits_for_older: false,
        })
        .await
    }

    async fn get(&self, key: &str, version: Timestamp) -> Result<Option<Bytes>, RequestError> {
        let target = resolve_target(&self.replicas, &self.states, RANGE, EPOCH, Span::all).unwrap();
        let (source, keys) = (ReadSource::Leader(target), vec![bytes(key)]);
        let at = ReadAt { version, ..ReadAt::default() };
        let values =
            self.reader.get_at(&source, keys, usize::MAX, at, Instant::now() + SOON).await?;
        Ok(values[0].clone().map(|value| value.bytes))
    }
}

#[tokio::test]
async fn a_transaction_goes_from_intents_to_versions() {
    let node = TestNode::start();
    let id = node.oracle.now();
    let StepResult::Prewritten(least) = node.prewrite(id, &["c", "d"], "1").await.unwrap() else {
        panic!("prewritten")
    };
    assert!(least > id, "fetched after the latches were granted");
    assert!(matches!(node.get("c", least).await, Err(RequestError::KeyLocked { .. })));
    assert_eq!(
        node.get("c", least.prev()).await.unwrap(),
        None,
        "the transaction commits above this version"
    );
    let commit_ts = node.oracle.now();
    let commit = TransactionStep::Commit {
        id: TransactionId::new(id),
        commit_ts,
        keys: vec![bytes("c")],
        unresolved: None,
    };
    assert_eq!(node.execute(commit.clone()).await.unwrap(), StepResult::Committed(commit_ts));
    let again = node.execute(commit).await;
    assert_eq!(again, Err(RequestError::Committed { version: commit_ts }));
    let keys = vec![bytes("d")];
    let final_outcome = final_outcome(TransactionId::new(id), Some(commit_ts));
    node.execute(TransactionStep::ResolveKeys { final_outcome, keys }).await.unwrap();
    for key in ["c", "d"] {
        assert_eq!(node.get(key, commit_ts).await.unwrap(), Some(bytes("1")));
    }
}

#[tokio::test]
async fn a_transaction_in_one_range_commits_in_one_round() {
    let node = TestNode::start();
    let id = node.oracle.now();
    let commit = TransactionStep::OnePhaseCommit {
        transaction: transaction(id, "c"),
        writes: puts(&["c", "d", "e"], "1"),
        reads: ReadSet::default(),
    };
    let before = node.replica.proposals.load(Ordering::SeqCst);
    let StepResult::Committed(version) = node.execute(commit.clone()).await.unwrap() else {
        panic!()
    };
    assert_eq!(node.replica.proposals.load(Ordering::SeqCst), before + 1);
    assert_eq!(node.get("e", version).await.unwrap(), Some(bytes("1")));
    assert_eq!(node.execute(commit).await, Err(RequestError::Committed { version }));
}

#[tokio::test]
async fn a_sorted_run_meets_intents_newer_versions_and_its_own_earlier_attempt() {
    let node = TestNode::start();
    let keys: Vec<_> = (0..300).map(|number| format!("c{number:03}")).collect();
    let keys: Vec<_> = keys.iter().map(String::as_str).collect();
    let commit = |id, keys: &[&str]| node.execute(one_phase_commit(id, keys, ReadSet::default()));
    let (early, id) = (node.oracle.now(), node.oracle.now());
    let Ok(StepResult::Committed(version)) = commit(id, &keys).await else { panic!("committed") };
    assert_eq!(node.replica.proposals.load(Ordering::SeqCst), 1);
    assert_eq!(node.get("c299", version).await.unwrap(), Some(bytes("1")));
    assert_eq!(commit(id, &keys[100..]).await, Err(RequestError::Committed { version }));
    assert!(matches!(commit(early, &keys).await, Err(RequestError::WriteConflict { .. })));

    let before_last = node.oracle.now();
    commit(node.oracle.now(), &["c299"]).await.unwrap();
    assert!(matches!(commit(before_last, &keys).await, Err(RequestError::WriteConflict { .. })));
    commit(node.oracle.now(), &keys).await.unwrap();
    node.prewrite(node.oracle.now(), &["c299"], "2").await.unwrap();
    assert!(matches!(commit(node.oracle.now(), &keys).await, Err(RequestError::KeyLocked { .. })));
    commit(node.oracle.now(), &keys[..299]).await.unwrap();
}

#[tokio::test]
async fn a_commit_timestamp_is_above_every_served_read() {
    let node = TestNode::start();
    let (id, behind, ahead) = (node.oracle.now(), node.oracle.now(), node.oracle.now());
    assert_eq!(node.get("c", ahead).await.unwrap(), None);
    *node.oracle.next.lock() = vec![node.oracle.now(), behind];
    let StepResult::Prewritten(least) = node.prewrite(id, &["c"], "1").await.unwrap() else {
        panic!()
    };
    assert!(least > ahead, "the first timestamp was not above what was read");
}

#[tokio::test]
async fn a_read_waits_for_intents_in_flight() {
    let node = Arc::new(TestNode::start());
    let id = node.oracle.now();
    node.replica.hold_proposals();
    let prewriting = tokio::spawn({
        let node = Arc::clone(&node);
        async move { node.prewrite(id, &["c"], "1").await }
    });
    until("it is proposed", || node.replica.proposals.load(Ordering::SeqCst) > 0).await;
    let version = node.oracle.now();
    let reading = tokio::spawn({
        let node = Arc::clone(&node);
        async move { node.get("c", version).await }
    });
    tokio::task::yield_now().await;
    assert!(!reading.is_finished());
    node.replica.release_proposals();
    prewriting.await.unwrap().unwrap();
    assert!(matches!(reading.await.unwrap(), Err(RequestError::KeyLocked { .. })));
}

#[tokio::test]
async fn a_pushed_transaction_commits_above_the_read() {
    let node = TestNode::start();
    let id = node.oracle.now();
    node.prewrite(id, &["c"], "1").await.unwrap();
    let read = node.oracle.now();
    let ask = |push_above, rollback_if_absent| {
        let (primary, now) = (b"c".to_vec(), Timestamp::ZERO);
        let id = TransactionId::new(id);
        let query = PrimaryStatusQuery { id, primary, now, push_above, rollback_if_absent };
        TransactionStep::CheckStatus { query, without_intent: false }
    };
    let StepResult::PrimaryStatus(PrimaryStatus::Pending(lock)) =
        node.execute(ask(Some(read), false)).await.unwrap()
    else {
        panic!("alive")
    };
    assert!(lock.min_commit_ts > read);
    assert_eq!(node.get("c", read).await.unwrap(), None, "the read no longer waits");
    let early = TransactionStep::Commit {
        id: TransactionId::new(id),
        commit_ts: read,
        keys: vec![bytes("c")],
        unresolved: None,
    };
    assert_eq!(
        node.execute(early).await,
        Err(RequestError::CommitTooEarly { min_commit_ts: read.next() })
    );
    node.oracle.jump_to(Timestamp::new(id.physical_ms() + 3_001, 0));
    let dead = node.execute(ask(None, false)).await.unwrap();
    assert_eq!(dead, StepResult::PrimaryStatus(PrimaryStatus::RolledBack), "it was not renewed");
    assert_eq!(node.prewrite(id, &["c"], "1").await, Err(RequestError::Aborted));
}

#[tokio::test]
async fn changed_reads_are_found() {
    let node = TestNode::start();
    let id = node.oracle.now();
    let check = |commit_ts| TransactionStep::CheckReads {
        id: TransactionId::new(id),
        snapshot_ts: id,
        commit_ts,
        keys: vec![bytes("c")],
        spans: vec![Span { start: b"f".to_vec(), end: b"h".to_vec() }],
    };
    assert_eq!(node.execute(check(node.oracle.now())).await, Ok(StepResult::Checked(None)));
    let other = node.oracle.now();
    node.execute(one_phase_commit(other, &["g"], ReadSet::default())).await.unwrap();
    let failed = node.execute(check(node.oracle.now())).await;
    assert!(matches!(failed, Err(RequestError::WriteConflict { key, .. }) if key == "g"));
}

/// A leader that was paused and replaced does not know it until it has to confirm its leadership.
#[tokio::test]
async fn a_replaced_leader_answers_no_transaction_step_from_its_old_state() {
    let node = TestNode::start();
    let id = node.oracle.now();
    node.prewrite(id, &["c"], "1").await.unwrap();
    node.replica.set_lease(false);
    node.replica.set_read_index_succeeds(false);
    let before = node.replica.proposals.load(Ordering::SeqCst);
    let (transaction, other) = (transaction(id, "c"), node.oracle.now());
    let (id, commit_ts) = (TransactionId::new(id), node.oracle.now());
    let (span, keys) = (Span::all(), vec![bytes("x")]);
    let primary = b"x".to_vec();
    let (push_above, now) = (None, Timestamp::ZERO);
    let query = PrimaryStatusQuery { id, primary, now, push_above, rollback_if_absent: false };
    let actions = [
        // The replaced leader would find no pessimistic intents, and report that all are prewritten.
        TransactionStep::PrewriteSpan {
            transaction: transaction.clone(),
            span: span.clone(),
            writes: Vec::new(),
        },
        // The replaced leader would find an intent that the new leader may have rolled back.
        TransactionStep::Prewrite {
            transaction: transaction.clone(),
            writes: puts(&["c"], "1"),
            secondaries: None,
            commit_before: None,
            waits_for_older: false,
        },
        TransactionStep::CommitSpan {
            transaction,
            span: Span::of_key(b"x"),
            parts: vec![Span::of_key(b"x")],
            writes: Vec::new(),
            reads: ReadSet::default(),
        },
        TransactionStep::Resolve { final_outcome: final_outcome(id, Some(commit_ts)), span },
        TransactionStep::ResolveKeys {
            final_outcome: final_outcome(id, Some(commit_ts)),
            keys: keys.clone(),
        },
        TransactionStep::Commit { id, commit_ts, keys: keys.clone(), unresolved: None },
        TransactionStep::CheckSecondaries { id, keys, rollback_if_absent: false, push_above: None },
        TransactionStep::CheckStatus { query, without_intent: false },
        TransactionStep::MarkResolved { id, primary: bytes("x"), commit_ts },
        TransactionStep::Renew { id, primary: bytes("x"), lifetime_ms: 1, advance: None },
        // The replaced leader would report an intent that may have been removed.
        one_phase_commit(other, &["c"], ReadSet::default()),
    ];
    for action in actions {
        let soon = Instant::now() + Duration::from_millis(200);
        let mut target =
            resolve_target(&node.replicas, &node.states, RANGE, EPOCH, Span::all).unwrap();
        target.waits_end = Some(Instant::now());
        let answer = node.executor.execute(target, action.clone(), soon).await;
        assert!(matches!(answer, Err(RequestError::NotLeader { .. })), "{action:?}: {answer:?}");
    }
    assert_eq!(node.replica.proposals.load(Ordering::SeqCst), before);
}

#[tokio::test]
async fn pessimistic_commits_of_interleaved_keys_do_not_wait_for_each_other() {
    let (node, mut steps) = (TestNode::start(), Vec::new());
    for keys in [["c", "m"], ["d", "n"]] {
        let transaction = transaction(node.oracle.now(), keys[0]);
        let locks = TransactionStep::Acquire {
            transaction: transaction.clone(),
            writes: puts(&keys, "1"),
            value_bytes_max: 0,
        };
        node.execute(locks).await.unwrap();
        let [first, last] = keys.map(|key| Span::of_key(key.as_bytes()));
        steps.push(TransactionStep::CommitSpan {
            transaction,
            parts: vec![first.clone(), last.clone()],
            span: first.hull(last),
            writes: Vec::new(),
            reads: ReadSet::default(),
        });
    }
    node.replica.hold_proposals();
    let proposals = || node.replica.proposals.load(Ordering::SeqCst);
    let before = proposals();
    let commits = futures::future::try_join_all(steps.into_iter().map(|step| node.execute(step)));
    let (results, ()) = tokio::join!(commits, async {
        until("both are proposed", || proposals() == before + 2).await;
        node.replica.release_proposals();
    });
    assert!(matches!(results.unwrap()[..], [StepResult::Committed(_), StepResult::Committed(_)]));
}

#[tokio::test]
async fn a_serializable_one_phase_commit_checks_its_reads() {
    let node = Arc::new(TestNode::start());
    let reads = || ReadSet {
        keys: vec![bytes("c")],
        spans: vec![Span { start: b"f".to_vec(), end: b"h".to_vec() }],
    };
    let id = node.oracle.now();
    let before = node.replica.proposals.load(Ordering::SeqCst);
    node.execute(one_phase_commit(id, &["x"], reads())).await.unwrap();
    assert_eq!(node.replica.proposals.load(Ordering::SeqCst), before + 1, "one round");
    for written in ["c", "g"] {
        let (id, other) = (node.oracle.now(), node.oracle.now());
        node.execute(one_phase_commit(other, &[written], ReadSet::default())).await.unwrap();
        let failed = node.execute(one_phase_commit(id, &["y"], reads())).await;
        assert!(matches!(failed, Err(RequestError::WriteConflict { key, .. }) if key == written));
        let foreign = node.oracle.now();
        node.prewrite(foreign, &[written], "1").await.unwrap();
        let locked = node.execute(one_phase_commit(node.oracle.now(), &["y"], reads())).await;
        assert!(matches!(locked, Err(RequestError::KeyLocked { key, .. }) if key == written));
        let keys = vec![bytes(written)];
        node.execute(TransactionStep::Rollback { id: TransactionId::new(foreign), keys })
            .await
            .unwrap();
    }
    // A write in flight is waited for, and its version is then found.
    let id = node.oracle.now();
    node.replica.hold_proposals();
    let proposals = || node.replica.proposals.load(Ordering::SeqCst);
    let before = proposals();
    let first = one_phase_commit(node.oracle.now(), &["g"], ReadSet::default());
    let first = tokio::spawn({
        let node = Arc::clone(&node);
        async move { node.execute(first).await }
    });
    until("the first is proposed", || proposals() > before).await;
    let second = tokio::spawn({
        let (node, second) = (Arc::clone(&node), one_phase_commit(id, &["y"], reads()));
        async move { node.execute(second).await }
    });
    until("the second waits", || node.state().latches.len() == 2).await;
    node.replica.release_proposals();
    first.await.unwrap().unwrap();
    let failed = second.await.unwrap();
    assert!(matches!(failed, Err(RequestError::WriteConflict { key, .. }) if key == "g"));
}

#[tokio::test]
async fn writes_after_a_status_check_for_a_read_commit_above_it() {
    let node = TestNode::start();
    let (id, read) = (node.oracle.now(), node.oracle.now());
    let push_above = Some(read);
    let (of, keys) = (TransactionId::new(id), vec![bytes("c")]);
    let states =
        TransactionStep::CheckSecondaries { id: of, keys, rollback_if_absent: false, push_above };
    assert_eq!(
        node.execute(states).await,
        Ok(StepResult::SecondaryStatuses(vec![SecondaryStatus::Absent]))
    );
    let query = PrimaryStatusQuery {
        id: of,
        primary: b"d".to_vec(),
        now: Timestamp::ZERO,
        push_above,
        rollback_if_absent: false,
    };
    let status = TransactionStep::CheckStatus { query, without_intent: false };
    assert_eq!(node.execute(status).await, Ok(StepResult::PrimaryStatus(PrimaryStatus::Absent)));
    for key in ["c", "d"] {
        // A timestamp from before the status check is not used.
        *node.oracle.next.lock() = vec![node.oracle.now(), read];
        let StepResult::Prewritten(least) = node.prewrite(id, &[key], "1").await.unwrap() else {
            panic!("prewritten")
        };
        assert!(least > read);
    }
}

#[tokio::test]
async fn a_transaction_cannot_commit_other_writes_as_well() {
    let node = TestNode::start();
    let start_ts = node.oracle.now();
    let commit = |writes_digest, keys: &[&str]| {
        let id = TransactionId { start_ts, writes_digest };
        let transaction = Transaction { id, ..transaction(start_ts, keys[0]) };
        TransactionStep::OnePhaseCommit {
            transaction,
            writes: puts(keys, "1"),
            reads: ReadSet::default(),
        }
    };
    let StepResult::Committed(version) = node.execute(commit(1, &["c"])).await.unwrap() else {
        panic!()
    };
    assert_eq!(node.execute(commit(1, &["c"])).await, Err(RequestError::Committed { version }));
    assert_eq!(node.execute(commit(2, &["c", "d"])).await, Err(RequestError::WritesMismatch));
}

/// If each reader's check held the primary's latch for a round of consensus, renewals would wait behind all those
/// checks until the transaction had expired.
#[tokio::test]
async fn a_renewal_does_not_wait_for_every_reader_that_pushes() {
    const READERS: usize = 300;
    let node = Arc::new(TestNode::start());
    let id = node.oracle.now();
    node.prewrite(id, &["c"], "1").await.unwrap();
    let asked = Arc::new(AtomicUsize::new(0));
    let spawn = |action: TransactionStep| {
        let (node, asked) = (Arc::clone(&node), Arc::clone(&asked));
        tokio::spawn(async move {
            asked.fetch_add(1, Ordering::SeqCst);
            node.execute(action).await
        })
    };
    node.replica.hold_proposals();
    let pushes: Vec<_> = (0..READERS).map(|_| node.oracle.now()).collect();
    let ask = |push_above: &Timestamp| {
        let (primary, now, push_above) = (b"c".to_vec(), Timestamp::ZERO, Some(*push_above));
        let id = TransactionId::new(id);
        let query = PrimaryStatusQuery { id, primary, now, push_above, rollback_if_absent: false };
        spawn(TransactionStep::CheckStatus { query, without_intent: false })
    };
    let reading: Vec<_> = pushes.iter().map(ask).collect();
    until("all readers have asked", || asked.load(Ordering::SeqCst) == READERS).await;
    let of = TransactionId::new(id);
    let renewing = spawn(TransactionStep::Renew {
        id: of,
        primary: bytes("c"),
        lifetime_ms: 60_000,
        advance: None,
    });
    until("the renewal has started", || asked.load(Ordering::SeqCst) > READERS).await;
    let mut rounds = 0;
    while !renewing.is_finished() {
        until("a proposal waits", || node.replica.has_held_proposals() || renewing.is_finished())
            .await;
        node.replica.release_proposals();
        node.replica.hold_proposals();
        rounds += 1;
    }
    assert!(rounds <= 4, "the renewal waited for {rounds} rounds of consensus");
    renewing.await.unwrap().unwrap();
    node.replica.release_proposals();
    for (reader, push_above) in reading.into_iter().zip(pushes) {
        let StepResult::PrimaryStatus(PrimaryStatus::Pending(lock)) =
            reader.await.unwrap().unwrap()
        else {
            panic!("alive")
        };
        assert!(lock.min_commit_ts > push_above);
    }
}

#[tokio::test]
async fn a_lock_is_alive_after_a_wait_that_outlasted_its_lifetime() {
    let node = TestNode::start();
    let id = node.oracle.now();
    node.oracle.jump_to(Timestamp::new(id.physical_ms() + 10_000, 0));
    let acquire = TransactionStep::Acquire {
        transaction: transaction(id, "c"),
        writes: puts(&["c"], "1"),
        value_bytes_max: 0,
    };
    node.execute(acquire).await.unwrap();
    let refused = node.prewrite(node.oracle.now(), &["c"], "2").await;
    let Err(RequestError::KeyLocked { lock, .. }) = refused else { panic!("the key is locked") };
    assert!(lock.expires_at() > node.oracle.now());
}

/// No step of this transaction was applied, but its client received "outcome unknown".
#[tokio::test]
async fn a_transaction_older_than_the_safe_point_places_no_intents() {
    let node = TestNode::start();
    let id = node.oracle.now();
    let state = GcState::new(node.oracle.now());
    let record = Mutation::put(Family::Meta, GcState::key(RANGE), state.encode());
    let command = crate::execution::write_path::command(vec![record], Timestamp::ZERO);
    let leadership = node.replica.leadership().expect("it leads");
    node.replica.propose(leadership, command).await.unwrap();
    let acquire = TransactionStep::Acquire {
        transaction: transaction(id, "c"),
        writes: puts(&["c"], "1"),
        value_bytes_max: 0,
    };
    assert_eq!(node.execute(acquire).await, Err(RequestError::TransactionTooOld));
    assert_eq!(node.prewrite(id, &["c"], "1").await, Err(RequestError::TransactionTooOld));
    let commit = one_phase_commit(id, &["c"], ReadSet::default());
    assert_eq!(node.execute(commit).await, Err(RequestError::TransactionTooOld));
    // The transaction of a deletion is new, but its request is as old.
    let identity = crate::execution::write::WriteIdentity::first(rangedb_types::RequestId(1), id);
    let (transaction, span) = (transaction(node.oracle.now(), "c"), Span::of_key(b"c"));
    let deletion = TransactionStep::DeleteSpan { transaction, span, identity, has_writes: false };
    assert_eq!(node.execute(deletion).await, Err(RequestError::TransactionTooOld));
    // A newer version is no proof of a conflict: it may have replaced that of an earlier attempt.
    node.execute(one_phase_commit(node.oracle.now(), &["c"], ReadSet::default())).await.unwrap();
    let commit = one_phase_commit(id, &["c"], ReadSet::default());
    assert_eq!(node.execute(commit).await, Err(RequestError::TransactionTooOld));
}
