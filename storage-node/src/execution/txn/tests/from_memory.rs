//! Steps that are evaluated from the leader's memory, and batches that wait for each other.

use super::*;
use crate::execution::Target;
use crate::execution::latch::Scope;
use crate::execution::read::RangeSnapshot;
use crate::execution::txn::evaluate::StepDecision;
use rangedb_mvcc::txn::mark_resolved;
use rangedb_types::{Random, SeededRandom};
use std::collections::HashSet;

fn blind(id: Timestamp, primary: &str) -> Transaction {
    Transaction { snapshot_ts: Timestamp::ZERO, ..transaction(id, primary) }
}

fn batch(id: Timestamp, keys: &[&str], value: &str) -> TransactionStep {
    let (transaction, writes) = (blind(id, keys[0]), puts(keys, value));
    TransactionStep::OnePhaseCommit { transaction, writes, reads: ReadSet::default() }
}

fn prewrite(transaction: Transaction, keys: &[&str], waits_for_older: bool) -> TransactionStep {
    let (writes, secondaries) = (puts(keys, "1"), Some(Vec::new()));
    TransactionStep::Prewrite {
        transaction,
        writes,
        secondaries,
        commit_before: None,
        waits_for_older,
    }
}

fn commit(id: Timestamp, keys: &[&str], commit_ts: Timestamp) -> TransactionStep {
    let (id, keys) = (TransactionId::new(id), keys.iter().map(|key| bytes(key)).collect());
    TransactionStep::Commit { id, commit_ts, keys, unresolved: Some(vec![Span::of_key(b"z")]) }
}

fn resolve(id: Timestamp, keys: &[&str], commit_ts: Option<Timestamp>) -> TransactionStep {
    let (id, keys) = (TransactionId::new(id), keys.iter().map(|key| bytes(key)).collect());
    TransactionStep::ResolveKeys { final_outcome: final_outcome(id, commit_ts), keys }
}

fn target(node: &TestNode) -> Target {
    let epoch = node.replica.descriptor().epoch;
    resolve_target(&node.replicas, &node.states, RANGE, epoch, Span::all).unwrap()
}

/// A node whose leader has loaded its intents and fetched a timestamp.
async fn warm_node() -> TestNode {
    let node = TestNode::start();
    node.execute(batch(node.oracle.now(), &["x"], "warm")).await.unwrap();
    node
}

#[tokio::test]
async fn the_steps_of_batches_need_no_read_thread() {
    let node = warm_node().await;
    node.pool.stop();
    let id = node.oracle.now();
    node.execute(prewrite(blind(id, "c"), &["c", "d", "e"], true)).await.unwrap();
    node.execute(batch(node.oracle.now(), &["f", "g"], "beside intents")).await.unwrap();
    let commit_ts = node.oracle.now();
    node.execute(commit(id, &["c", "d"], commit_ts)).await.unwrap();
    node.execute(resolve(id, &["e"], Some(commit_ts))).await.unwrap();
    node.execute(batch(node.oracle.now(), &["c", "e"], "afterwards")).await.unwrap();
    let repeated = node.execute(prewrite(blind(id, "c"), &["c"], true)).await;
    assert!(matches!(repeated, Err(RequestError::NotReady(_))), "a repetition reads: {repeated:?}");
}

#[tokio::test]
async fn plain_writes_check_for_an_intent_only_while_their_key_may_have_one() {
    let node = warm_node().await;
    let is_free = |key| target(&node).metadata_without_intents(&Scope::Key(bytes(key))).is_some();
    let id = node.oracle.now();
    node.execute(prewrite(blind(id, "c"), &["c"], false)).await.unwrap();
    assert_eq!((is_free("c"), is_free("d")), (false, true));
    node.replica.next_term();
    assert_eq!((is_free("c"), is_free("d")), (false, false));
    node.reader.load_intents(&target(&node), Instant::now() + SOON).await;
    assert_eq!((is_free("c"), is_free("d")), (false, true));
    node.execute(resolve(id, &["c"], None)).await.unwrap();
    assert!(is_free("c"));
}

#[tokio::test]
async fn marks_resolve_the_primaries_of_several_transactions() {
    let node = warm_node().await;
    let mut primaries = Vec::new();
    for key in ["c", "c", "d"] {
        let id = node.oracle.now();
        node.execute(prewrite(blind(id, key), &[key], true)).await.unwrap();
        let commit_ts = node.oracle.now();
        node.execute(commit(id, &[key], commit_ts)).await.unwrap();
        primaries.push((bytes(key), TransactionId::new(id), commit_ts));
    }
    let is_unresolved = |(key, _, version): &(Bytes, TransactionId, Timestamp)| {
        let key = rangedb_mvcc::key::versioned_key(key, *version);
        let record = node.engine.get(Family::Write, &key).unwrap().unwrap();
        rangedb_mvcc::record::WriteRecord::decode(&record).unwrap().unresolved
    };
    assert!(primaries.iter().all(is_unresolved));
    for (primary, id, commit_ts) in primaries.clone() {
        let step = TransactionStep::MarkResolved { id, primary, commit_ts };
        assert_eq!(node.execute(step).await, Ok(StepResult::Done));
    }
    assert!(!primaries.iter().any(is_unresolved));
}

#[tokio::test]
async fn the_mark_of_a_cached_version_needs_no_read_thread() {
    let node = warm_node().await;
    let all = rangedb_mvcc::bounds(target(&node).span());
    node.engine.cache_versions(&all.lower, &all.upper, 1_000).unwrap();
    node.pool.stop();
    let id = node.oracle.now();
    node.execute(prewrite(blind(id, "c"), &["c"], true)).await.unwrap();
    let (at, other) = (node.oracle.now(), node.oracle.now());
    node.execute(commit(id, &["c"], at)).await.unwrap();
    let mark = |id, commit_ts| {
        let (id, primary) = (TransactionId::new(id), bytes("c"));
        let step = TransactionStep::MarkResolved { id, primary, commit_ts };
        node.execute(TransactionStep::Resolutions(vec![step]))
    };
    assert!(mark(other, at).await.is_err(), "the mark of another transaction reads");
    assert!(mark(id, other).await.is_err(), "the mark of another version reads");
    let snapshot = node.engine.snapshot();
    let expected = mark_resolved(&*snapshot, TransactionId::new(id), b"c", at).unwrap().remove(0);
    assert_eq!(mark(id, at).await, Ok(StepResult::Skipped(Vec::new())));
    assert_eq!(node.engine.get(Family::Write, &expected.key).unwrap(), expected.value);
    assert!(mark(id, at).await.is_err(), "a repetition reads");
}

#[tokio::test]
async fn a_commit_of_keys_that_it_has_read_needs_no_read_thread_unless_they_have_changed() {
    let node = warm_node().await;
    let (late, id) = (node.oracle.now(), node.oracle.now());
    assert_eq!(node.get("x", id).await.unwrap(), Some(bytes("warm")));
    assert_eq!(node.get("c", id).await.unwrap(), None);
    node.pool.stop();
    node.execute(one_phase_commit(id, &["c", "x"], ReadSet::default())).await.unwrap();
    for key in ["c", "d"] {
        let refused = node.execute(one_phase_commit(late, &[key], ReadSet::default())).await;
        assert!(matches!(refused, Err(RequestError::NotReady(_))), "{key} reads: {refused:?}");
    }
}

#[tokio::test]
async fn resolutions_share_a_proposal_and_skip_what_would_wait_or_change_nothing() {
    let node = warm_node().await;
    let ids = [(); 5].map(|()| node.oracle.now());
    for (id, key) in ids.into_iter().zip(["c", "d", "e", "f", "g"]) {
        node.execute(prewrite(blind(id, key), &[key], true)).await.unwrap();
    }
    let at = node.oracle.now();
    node.execute(commit(ids[0], &["c"], at)).await.unwrap();
    let held = Scope::keys(vec![bytes("c"), bytes("d")]);
    let _latch = node.state().latches.enqueue(held, crate::execution::latch::Mode::Exclusive);
    let id = TransactionId::new(ids[0]);
    let steps = vec![
        TransactionStep::MarkResolved { id, primary: bytes("c"), commit_ts: at },
        commit(ids[1], &["d"], at),
        commit(ids[2], &["e"], at),
        resolve(ids[3], &["f"], Some(at)),
        resolve(ids[4], &["g"], None),
        commit(ids[4], &["h"], at),
        resolve(ids[3], &["i"], Some(at)),
    ];
    let before = node.replica.proposals.load(Ordering::SeqCst);
    let result = node.execute(TransactionStep::Resolutions(steps)).await;
    assert_eq!(result, Ok(StepResult::Skipped(vec![1, 5, 6])));
    assert_eq!(node.replica.proposals.load(Ordering::SeqCst), before + 1);
    let late = |id, key| node.execute(prewrite(blind(id, key), &[key], true));
    assert_eq!(late(ids[2], "e").await, Err(RequestError::Committed { version: at }));
    assert_eq!(late(ids[3], "f").await, Err(RequestError::Committed { version: at }));
    assert_eq!(late(ids[4], "g").await, Err(RequestError::Aborted));
}

#[tokio::test]
async fn batches_share_their_keys_but_neither_a_version_nor_an_id() {
    let node = warm_node().await;
    let (first, second) = (node.oracle.now(), node.oracle.now());
    let proposals = || node.replica.proposals.load(Ordering::SeqCst);
    let before = proposals();
    node.replica.hold_proposals();
    let release = async {
        let is_ready = || proposals() == before + 2 && node.state().latches.len() == 3;
        until("both are proposed, and the repetition waits", is_ready).await;
        node.replica.release_proposals();
    };
    let write = |id, value| node.execute(batch(id, &["c", "d"], value));
    let (one, two, repeated, ()) =
        tokio::join!(biased; write(first, "1"), write(second, "2"), write(first, "1"), release);
    let (Ok(StepResult::Committed(one)), Ok(StepResult::Committed(two))) = (one, two) else {
        panic!("both are committed")
    };
    assert!(one < two);
    assert_eq!(repeated, Err(RequestError::Committed { version: one }));
    assert_eq!(proposals(), before + 2);
    assert_eq!(node.get("d", one).await.unwrap(), Some(bytes("1")));
    assert_eq!(node.get("d", two).await.unwrap(), Some(bytes("2")));
}

#[tokio::test]
async fn a_batch_waits_for_an_older_transaction_and_is_refused_by_a_younger_one() {
    let node = warm_node().await;
    let [older, holder, younger] = [(); 3].map(|()| node.oracle.now());
    // Paused time advances only while no task can run, so the intent stays recent.
    tokio::time::pause();
    node.pool.stop();
    node.execute(prewrite(blind(holder, "c"), &["c"], true)).await.unwrap();
    let mut waiting = Box::pin(node.execute(prewrite(blind(younger, "c"), &["c"], true)));
    assert!(futures::poll!(&mut waiting).is_pending());
    let refused = Box::pin(node.execute(prewrite(blind(older, "c"), &["c"], true)));
    let reads =
        matches!(futures::poll!(refused), std::task::Poll::Ready(Err(RequestError::NotReady(_))));
    assert!(reads, "it does not wait, but goes on to read the intent");
    let commit_ts = node.oracle.now();
    node.execute(commit(holder, &["c"], commit_ts)).await.unwrap();
    assert!(matches!(waiting.await, Ok(StepResult::Prewritten(least)) if least > commit_ts));
}

#[tokio::test]
async fn a_waiting_batch_is_not_passed_on_its_free_keys() {
    let node = warm_node().await;
    let [holder, older, younger] = [(); 3].map(|()| node.oracle.now());
    tokio::time::pause();
    // A refusal would need a read thread.
    node.pool.stop();
    node.execute(prewrite(blind(holder, "c"), &["c"], true)).await.unwrap();
    let mut first = Box::pin(node.execute(prewrite(blind(older, "c"), &["c", "d"], true)));
    assert!(futures::poll!(&mut first).is_pending());
    let mut second = Box::pin(node.execute(prewrite(blind(younger, "d"), &["d"], true)));
    assert!(futures::poll!(&mut second).is_pending());
    node.execute(commit(holder, &["c"], node.oracle.now())).await.unwrap();
    assert!(matches!(first.await, Ok(StepResult::Prewritten(_))));
    assert!(futures::poll!(&mut second).is_pending());
    node.execute(commit(older, &["c", "d"], node.oracle.now())).await.unwrap();
    assert!(matches!(second.await, Ok(StepResult::Prewritten(_))));
}

#[tokio::test]
async fn a_batch_stops_waiting_for_an_intent_that_stays() {
    let node = warm_node().await;
    let (holder, younger) = (node.oracle.now(), node.oracle.now());
    node.execute(prewrite(blind(holder, "c"), &["c"], true)).await.unwrap();
    let refused = node.execute(prewrite(blind(younger, "c"), &["c"], true)).await;
    assert!(matches!(refused, Err(RequestError::KeyLocked { .. })), "{refused:?}");
}

/// A step of one of the last few transactions.
fn random_step(random: &mut SeededRandom, ids: &[Timestamp], now: Timestamp) -> TransactionStep {
    let mut below = |count: usize| (random.next_u64() % count as u64) as usize;
    let number = ids.len() - 1 - below(ids.len().min(3));
    let keys = [&["c", "d"][..], &["d", "e"], &["f"], &["g"], &["h", "i"]][number % 5];
    let id = ids[number];
    match below(10) {
        0 => batch(id, keys, "1"),
        1 => one_phase_commit(id, keys, ReadSet::default()),
        2 => prewrite(blind(id, keys[0]), keys, false),
        3 => prewrite(transaction(id, keys[0]), keys, false),
        4 | 5 => commit(id, keys, now),
        6 => commit(id, keys, id),
        7 | 8 => resolve(id, keys, Some(now)),
        _ => resolve(id, keys, None),
    }
}

#[tokio::test]
async fn an_evaluation_from_memory_equals_that_on_a_snapshot() {
    let (node, mut random) = (warm_node().await, SeededRandom::new(1));
    let all = rangedb_mvcc::bounds(target(&node).span());
    node.engine.cache_versions(&all.lower, &all.upper, 1_000).unwrap();
    let (mut ids, mut kinds) = (Vec::new(), HashSet::new());
    for round in 0..3_000 {
        if round % 5 == 0 {
            ids.push(node.oracle.now());
        }
        if round % 5 == 0 && ids.len() > 3 {
            let (id, span) = (TransactionId::new(ids[ids.len() - 4]), target(&node).span().clone());
            node.execute(TransactionStep::Resolve { final_outcome: final_outcome(id, None), span })
                .await
                .unwrap();
        }
        if round % 97 == 0 {
            node.replica.next_term();
        }
        let (target, now) = (target(&node), node.oracle.now());
        let step = random_step(&mut random, &ids, now);
        let proposal = |evaluation| match step.decide(evaluation, now) {
            StepDecision::Propose { mutations, version, result } => {
                Ok((mutations, version, result))
            }
            StepDecision::Answer(answer) => Err(answer),
        };
        let from_memory = step.evaluate_from_memory(&node.reader, &target, &step.scope().unwrap());
        if let Some(from_memory) = from_memory {
            let view = RangeSnapshot::open(&*node.engine, &target);
            let on_snapshot = step.evaluate(&view.unwrap());
            assert_eq!(proposal(Ok(from_memory)), proposal(on_snapshot), "{round}: {step:?}");
            let has_snapshot = matches!(&step,
                TransactionStep::Prewrite { transaction, .. }
                | TransactionStep::OnePhaseCommit { transaction, .. }
                if !transaction.snapshot_ts.is_zero());
            kinds.insert((std::mem::discriminant(&step), has_snapshot));
        }
        let _refused_or_done = node.execute(step).await;
    }
    assert_eq!(kinds.len(), 6, "every kind was evaluated from memory");
}
