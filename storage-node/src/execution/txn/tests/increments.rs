//! Increments among the writes of steps.

use super::*;
use crate::execution::state::WriteGuard;
use futures::future::join_all;
use rangedb_mvcc::txn::Increment;

/// A batch in one range that adds 1 to each of `count` keys, from `c00` on.
fn batch(id: Timestamp, count: usize) -> TransactionStep {
    let one = Increment { delta: 1, ttl_ms: 0, is_checked: false };
    TransactionStep::OnePhaseCommit {
        transaction: Transaction { snapshot_ts: Timestamp::ZERO, ..transaction(id, "c00") },
        writes: (0..count)
            .map(|at| (format!("c{at:02}").into(), WriteOp::Increment(one)))
            .collect(),
        reads: ReadSet::default(),
    }
}

#[tokio::test]
async fn concurrent_and_repeated_batches_count_once_each() {
    let node = TestNode::start();
    // A batch this large checks its keys in bulk. After this first write, batches of puts would share their latches.
    node.execute(batch(node.oracle.now(), 40)).await.unwrap();
    let ids: Vec<_> = (0..20).map(|_| node.oracle.now()).collect();
    let results = join_all(ids.iter().chain(&ids).map(|id| node.execute(batch(*id, 2)))).await;
    let repeated = results.iter().filter(|it| matches!(it, Err(RequestError::Committed { .. })));
    assert_eq!(repeated.count(), 20, "{results:?}");
    assert_eq!(node.get("c01", node.oracle.now()).await, Ok(Some(bytes("21"))));
    assert_eq!(node.get("c39", node.oracle.now()).await, Ok(Some(bytes("1"))));
}

#[tokio::test]
async fn a_standby_refuses_increments() {
    let node = TestNode::start();
    let (span, name) = (Span::of_key(b"c00"), "counters".to_owned());
    let guard = WriteGuard { span, is_two_way: false, link_id: Some(7), name };
    node.states.write_guards.replace(vec![guard]);
    let guarded = node.execute(batch(node.oracle.now(), 1)).await;
    assert!(matches!(guarded, Err(RequestError::ReadOnly(_))), "{guarded:?}");
    assert_eq!(node.replica.proposals.load(Ordering::SeqCst), 0);
}
