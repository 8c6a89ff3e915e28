//! Transactions under write guards, and those of links.

use super::*;
use crate::execution::state::WriteGuard;
use rangedb_mvcc::record::Origin;
use rangedb_mvcc::txn::{ConflictRule, Link};

fn guarded() -> Span {
    Span { start: "k".into(), end: "l".into() }
}

fn is_read_only(result: &Result<StepResult, RequestError>) -> bool {
    matches!(result, Err(RequestError::ReadOnly(_)))
}

impl TestNode {
    fn guard(&self, is_two_way: bool) {
        let name = "orders".to_owned();
        let guard = WriteGuard { span: guarded(), is_two_way, link_id: Some(7), name };
        self.states.write_guards.replace(vec![guard]);
    }

    /// Commits puts of a link in one phase. Each key has its origin.
    async fn replicate(
        &self,
        link: Link,
        keys: &[(String, Timestamp)],
    ) -> Result<StepResult, RequestError> {
        let write = |(key, version): &(String, Timestamp)| {
            let origin = Origin { version: *version, expiry: None };
            (bytes(key), WriteOp::Replicated { value: Some(bytes("remote")), origin })
        };
        let transaction = Transaction { link: Some(link), ..transaction(self.oracle.now(), "k") };
        let (writes, reads) = (keys.iter().map(write).collect(), ReadSet::default());
        self.execute(TransactionStep::OnePhaseCommit { transaction, writes, reads }).await
    }

    async fn delete_guarded(&self, link: Option<Link>) -> Result<StepResult, RequestError> {
        let id = self.oracle.now();
        let identity =
            crate::execution::write::WriteIdentity::first(rangedb_types::RequestId(1), id);
        let transaction = Transaction { link, ..transaction(id, "c") };
        self.execute(TransactionStep::DeleteSpan {
            transaction,
            span: guarded(),
            identity,
            has_writes: false,
        })
        .await
    }
}

#[tokio::test]
async fn a_read_only_span_refuses_new_intents_and_commits_of_pessimistic_locks() {
    let node = TestNode::start();
    let old = node.oracle.now();
    node.execute(one_phase_commit(node.oracle.now(), &["k0"], ReadSet::default())).await.unwrap();
    let locking = transaction(node.oracle.now(), "k1");
    let acquire = |transaction: &Transaction, key: &str, write_op| TransactionStep::Acquire {
        transaction: transaction.clone(),
        writes: vec![(bytes(key), write_op)],
        value_bytes_max: 0,
    };
    node.execute(acquire(&locking, "k1", WriteOp::Delete)).await.unwrap();
    node.guard(false);
    let (span, reads) = (guarded(), ReadSet::default());
    for step in [
        one_phase_commit(node.oracle.now(), &["c", "k"], ReadSet::default()),
        one_phase_commit(old, &["k0"], ReadSet::default()),
        acquire(&transaction(node.oracle.now(), "k"), "k", WriteOp::Check),
        TransactionStep::PrewriteSpan {
            transaction: locking.clone(),
            span: span.clone(),
            writes: Vec::new(),
        },
        TransactionStep::CommitSpan {
            transaction: locking.clone(),
            parts: vec![span.clone()],
            span,
            writes: Vec::new(),
            reads,
        },
    ] {
        let refused = node.execute(step.clone()).await;
        assert!(is_read_only(&refused), "{step:?}: {refused:?}");
    }
    assert!(is_read_only(&node.prewrite(node.oracle.now(), &["k"], "1").await));
    assert_eq!(node.get("c", node.oracle.now()).await, Ok(None));
    let (id, keys) = (locking.id, vec![bytes("k1")]);
    node.execute(TransactionStep::Rollback { id, keys }).await.unwrap();
    assert!(is_read_only(&node.delete_guarded(None).await));
    // A transaction may depend on a read-only key.
    let mut writes = puts(&["c"], "1");
    writes.push((bytes("k"), WriteOp::Check));
    let (transaction, reads) = (transaction(node.oracle.now(), "c"), ReadSet::default());
    node.execute(TransactionStep::OnePhaseCommit { transaction, writes, reads }).await.unwrap();
}

#[tokio::test]
async fn a_prewritten_transaction_ends_under_a_guard_and_is_found_until_then() {
    let node = TestNode::start();
    let id = node.oracle.now();
    let prewritten = node.prewrite(id, &["k"], "1").await.unwrap();
    node.guard(false);
    assert_eq!(node.prewrite(id, &["k"], "1").await, Ok(prewritten), "a repetition passes");
    let check = || TransactionStep::CheckIntents { span: guarded(), version: node.oracle.now() };
    assert!(matches!(node.execute(check()).await, Err(RequestError::KeyLocked { .. })));
    let (id, commit_ts, keys) = (TransactionId::new(id), node.oracle.now(), vec![bytes("k")]);
    node.execute(TransactionStep::Commit { id, commit_ts, keys, unresolved: None }).await.unwrap();
    assert_eq!(node.execute(check()).await, Ok(StepResult::Done));
}

#[tokio::test]
async fn the_check_for_intents_waits_for_a_prewrite_that_passed_before_the_guard() {
    let node = TestNode::start();
    node.replica.hold_proposals();
    let checking = async {
        until("it is proposed", || node.replica.has_held_proposals()).await;
        node.guard(false);
        let check = TransactionStep::CheckIntents { span: guarded(), version: node.oracle.now() };
        let release = async { node.replica.release_proposals() };
        tokio::join!(biased; node.execute(check), release).0
    };
    let (prewritten, checked) =
        tokio::join!(node.prewrite(node.oracle.now(), &["k"], "1"), checking);
    assert!(prewritten.is_ok(), "{prewritten:?}");
    assert!(matches!(checked, Err(RequestError::KeyLocked { .. })), "{checked:?}");
}

#[tokio::test]
async fn only_its_own_link_passes_a_guard() {
    let node = TestNode::start();
    node.guard(false);
    let (link, keys) = (Link { id: 7, two_way: None }, [("k".to_owned(), Timestamp(1))]);
    assert!(is_read_only(&node.replicate(Link { id: 8, ..link }, &keys).await));
    node.replicate(link, &keys).await.unwrap();
    assert_eq!(node.get("k", node.oracle.now()).await, Ok(Some(bytes("remote"))));
    node.guard(true);
    assert!(is_read_only(&node.delete_guarded(None).await));
    node.delete_guarded(Some(link)).await.unwrap();
}

/// Few keys could be evaluated from memory, and many could be checked together. Both would skip the conflict rule.
#[tokio::test]
async fn the_writes_of_a_two_way_link_that_lose_are_counted() {
    let node = TestNode::start();
    node.guard(true);
    let rule = ConflictRule { wins_ties: false, sent_after: Timestamp::ZERO };
    let link = Link { id: 7, two_way: Some(rule) };
    for count in [2, 40] {
        let names: Vec<_> = (0..count).map(|number| format!("k{count}/{number:02}")).collect();
        let (older, keys) =
            (node.oracle.now(), names.iter().map(String::as_str).collect::<Vec<_>>());
        node.execute(one_phase_commit(node.oracle.now(), &keys, ReadSet::default())).await.unwrap();
        for key in &keys {
            assert_eq!(node.get(key, node.oracle.now()).await, Ok(Some(bytes("1"))));
        }
        let mut writes: Vec<_> = names.iter().map(|name| (name.clone(), older)).collect();
        writes[0].1 = node.oracle.now();
        let Ok(StepResult::Replicated { version, lost }) = node.replicate(link, &writes).await
        else {
            panic!("committed")
        };
        assert_eq!(lost, count - 1);
        assert_eq!(node.get(keys[0], version).await, Ok(Some(bytes("remote"))));
        assert_eq!(node.get(keys[1], version).await, Ok(Some(bytes("1"))));
    }
}
