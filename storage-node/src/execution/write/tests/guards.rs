//! Writes outside of transactions under write guards.

use super::*;
use crate::execution::state::{WriteGuard, WriteGuards};
use tokio_util::task::TaskTracker;

fn span(start: &str, end: &str) -> Span {
    Span { start: start.into(), end: end.into() }
}

fn guard(is_two_way: bool) -> Vec<WriteGuard> {
    let name = "orders".to_owned();
    vec![WriteGuard { span: span("k", "l"), is_two_way, link_id: Some(7), name }]
}

fn is_read_only<T>(result: &Result<T, RequestError>) -> bool {
    matches!(result, Err(RequestError::ReadOnly(message)) if message.contains("`orders`"))
}

impl TestNode {
    fn identity(&self) -> WriteIdentity {
        let seen_version = self.oracle.now();
        first(seen_version.0.into(), seen_version)
    }

    async fn increment_k(&self, identity: WriteIdentity) -> IncrementResult {
        let (target, deadline) = (self.target(), Instant::now() + SOON);
        let request =
            Increment { target, key: "k".into(), delta: 1, ttl_ms: 0, identity, deadline };
        Incrementer::new(Arc::clone(&self.writer), TaskTracker::new()).submit(request).await
    }
}

#[tokio::test]
async fn a_read_only_span_refuses_every_write() {
    let node = TestNode::start();
    let version = node.put("k", "1").await;
    node.states.write_guards.replace(guard(false));
    let (key, condition) = (Bytes::from("k"), Condition::None);
    for operation in [
        put("k", "2", Condition::None),
        put("k", "2", Condition::Absent),
        WriteOperation::Put { key: key.clone(), value: None, ttl_ms: 1_000, condition },
        WriteOperation::Delete { key, condition },
        WriteOperation::DeleteRange { span: span("b", "k0") },
    ] {
        let refused = node.write(operation.clone(), node.identity()).await;
        assert!(is_read_only(&refused), "{operation:?}: {refused:?}");
    }
    assert!(is_read_only(&node.increment_k(node.identity()).await));
    node.put("l", "outside").await;
    node.write(WriteOperation::DeleteRange { span: span("b", "k") }, node.identity())
        .await
        .unwrap();
    assert_eq!(node.read("k", node.oracle.now()).await, Some(("1".into(), version)));
}

#[tokio::test]
async fn a_two_way_span_refuses_only_deletions_of_spans() {
    let node = TestNode::start();
    node.states.write_guards.replace(guard(true));
    node.put("k", "1").await;
    let deletion = WriteOperation::DeleteRange { span: span("k1", "k2") };
    assert!(is_read_only(&node.write(deletion, node.identity()).await));
}

#[tokio::test]
async fn a_retry_finds_its_write_or_is_fenced_before_it_is_refused() {
    let node = TestNode::start();
    let (applied, delayed, increment) = (node.identity(), node.identity(), node.identity());
    let write = || put("k", "1", Condition::None);
    let version = node.write(write(), applied).await.unwrap();
    node.states.write_guards.replace(guard(false));
    assert_eq!(node.write(write(), again(applied)).await, Ok(version));
    assert!(is_read_only(&node.write(write(), again(delayed)).await));
    assert!(is_read_only(&node.increment_k(again(increment)).await));
    node.states.write_guards.replace(Vec::new());
    assert_eq!(node.write(write(), delayed).await, Err(RequestError::Fenced));
    assert!(matches!(node.increment_k(increment).await, Err(RequestError::Fenced)));
}

#[tokio::test]
async fn a_retry_whose_refusal_was_lost_is_told_again_that_its_key_is_read_only() {
    let node = TestNode::start();
    node.states.write_guards.replace(guard(false));
    let deletion = WriteOperation::DeleteRange { span: span("k1", "k2") };
    for write in [put("k", "1", Condition::None), put("k", "1", Condition::Absent), deletion] {
        let retry = again(node.identity());
        for _ in 0..2 {
            assert!(is_read_only(&node.write(write.clone(), retry).await), "{write:?}");
        }
    }
    let retry = again(node.identity());
    for _ in 0..2 {
        assert!(is_read_only(&node.increment_k(retry).await));
    }
}

#[tokio::test]
async fn a_write_that_waits_for_its_latch_does_not_pass_a_new_guard() {
    let node = TestNode::start();
    node.put("k", "0").await;
    node.replica.hold_proposals();
    let earlier = node.write(put("k", "1", Condition::None), node.identity());
    let waiting = node.write(put("k", "2", Condition::None), again(node.identity()));
    let guarding = async {
        until("the first is proposed", || node.replica.has_held_proposals()).await;
        node.states.write_guards.replace(guard(false));
        node.replica.release_proposals();
    };
    let (earlier, waiting, ()) = tokio::join!(biased; earlier, waiting, guarding);
    assert!(earlier.is_ok() && is_read_only(&waiting), "{earlier:?} {waiting:?}");
}

#[test]
fn a_node_that_starts_refuses_writes_until_it_knows_its_guards() {
    let guards = WriteGuards::unknown(Arc::default());
    assert!(matches!(guards.check_key(b"k", None), Err(RequestError::NotReady(_))));
    guards.replace(Vec::new());
    assert_eq!(guards.check_key(b"k", None), Ok(()));
    guards.replace(guard(false));
    assert!(is_read_only(&guards.check_key(b"k", None)));
}

#[test]
fn the_guard_of_a_job_holds_while_timestamps_name_it_even_if_the_node_has_missed_it() {
    let named = Arc::new(rangedb_placement_client::GuardedJobs::default());
    let guards = WriteGuards::unknown(Arc::clone(&named));
    guards.replace(Vec::new());
    named.update(rangedb_types::Timestamp(2), vec![9]);
    assert!(matches!(guards.check_key(b"k", None), Err(RequestError::NotReady(_))));
    guards.replace_jobs([(9, vec![span("k", "l")])].into());
    let closed = Err(RequestError::Closed { job_id: 9 });
    assert_eq!(guards.check_key(b"k", None), closed);
    assert_eq!(guards.check_key(b"k", Some(8)), closed);
    assert_eq!(guards.check_span(&span("a", ""), None), closed);
    assert_eq!(guards.check_key(b"k", Some(9)), Ok(()));
    assert_eq!(guards.check_key(b"l", None), Ok(()));
    let read = |key: &[u8]| guards.check_read(|span| span.contains(key));
    guards.replace_jobs([].into());
    named.update(rangedb_types::Timestamp(1), Vec::new());
    assert_eq!((read(b"k"), read(b"l")), (closed, Ok(())));
    named.update(rangedb_types::Timestamp(3), Vec::new());
    assert_eq!(read(b"k"), Ok(()));
    assert_eq!(guards.check_key(b"k", None), Ok(()));
}

#[test]
fn a_version_from_the_time_of_a_job_stays_unreadable() {
    use crate::execution::state::JobTarget;
    use rangedb_types::Timestamp;
    let named = Arc::new(rangedb_placement_client::GuardedJobs::default());
    let guards = WriteGuards::unknown(Arc::clone(&named));
    let read = |key: &[u8], at| guards.check_version(Timestamp(at), |span| span.contains(key));
    let target =
        |opened| vec![JobTarget { job_id: 9, span: span("k", "l"), began: Timestamp(2), opened }];
    // The node is cut off from placement, and hears of the job only from its peers.
    named.update(Timestamp(3), vec![9]);
    named.update(Timestamp(8), Vec::new());
    assert!(matches!(read(b"k", 5), Err(RequestError::NotReady(_))));
    assert_eq!(read(b"k", 8), Ok(()));
    guards.replace_targets(target(None));
    assert!(matches!(read(b"k", 5), Err(RequestError::NotReady(_))));
    guards.replace_targets(target(Some(Timestamp(7))));
    assert_eq!(read(b"k", 5), Err(RequestError::TooOld { oldest: Timestamp(7) }));
    assert_eq!([read(b"k", 2), read(b"k", 7), read(b"l", 5)], [Ok(()), Ok(()), Ok(())]);
}
