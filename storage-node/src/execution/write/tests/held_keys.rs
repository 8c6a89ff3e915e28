//! Writes that do not get their latch in time.

use super::*;
use crate::execution::error::KEYS_AWAITED;
use crate::execution::latch::{Mode, NOT_GRANTED_IN_TIME, Scope};

#[tokio::test(start_paused = true)]
async fn a_write_that_waits_in_vain_while_its_range_applies_nothing_has_no_conflict() {
    let node = TestNode::start();
    let key = Scope::Key(Bytes::from_static(b"k"));
    let _held = node.target().state().latches.enqueue(key, Mode::Exclusive).unwrap();
    let work = node.work(put("k", "1", Condition::None), first(1, node.oracle.now()), SOON);
    assert_eq!(node.run(vec![work]).await, [Err(NOT_GRANTED_IN_TIME)]);
}

#[tokio::test]
async fn a_write_that_waits_in_vain_while_its_range_applies_others_has_a_conflict() {
    let node = TestNode::start();
    let key = Scope::Key(Bytes::from_static(b"k"));
    let _held = node.target().state().latches.enqueue(key, Mode::Exclusive).unwrap();
    let work = node.work(put("k", "1", Condition::None), first(1, node.oracle.now()), SOON);
    let other = async {
        until("the write waits", || node.target().state().latches.len() == 2).await;
        node.put("other", "1").await;
        tokio::time::pause();
    };
    let (waited, ()) = tokio::join!(node.run(vec![work]), other);
    assert_eq!(waited, [Err(KEYS_AWAITED)]);
}
