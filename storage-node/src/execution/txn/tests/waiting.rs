//! Steps that wait in the wait table.

use super::*;
use crate::execution::state::WaitKind;

#[tokio::test]
async fn a_lock_whose_proposal_outlasts_its_call_keeps_its_place() {
    let node = TestNode::start();
    let (state, keys) = (node.state(), [bytes("c")]);
    let [own, other] = [(); 2].map(|()| node.oracle.now());
    let _earlier_calls = [own, other].map(|id| state.waiters.join(WaitKind::Lock, id, &keys));
    let step =
        TransactionStep::Acquire { transaction: transaction(own, "c"), writes: puts(&["c"], "1") };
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
