//! Copies of a first attempt, as a proxy sends them.

use super::*;

#[tokio::test]
async fn a_copy_of_any_write_gets_its_result_and_changes_nothing() {
    for operation in [
        put("k", "1", Condition::None),
        put("k", "1", Condition::Absent),
        WriteOperation::Delete { key: Bytes::from_static(b"k"), condition: Condition::None },
        WriteOperation::DeleteRange { span: Span::of_prefix(b"k") },
    ] {
        let node = TestNode::start();
        let identity = first(9, node.put("c", "warm").await);
        let copies = [(); 3].map(|()| node.work(operation.clone(), identity, SOON));
        let results = node.run(copies.into()).await;
        assert!(results.iter().all(|it| it.is_ok() && *it == results[0]), "{results:?}");
        assert_eq!(node.replica.proposals.load(Ordering::SeqCst), 2);
        node.put("k", "later").await;
        assert_eq!(node.write(operation, identity).await.map(Some), results[0]);
        assert_eq!(node.value("k").await.as_deref(), Some("later"));
    }
}

#[tokio::test]
async fn new_writes_read_nothing_also_after_a_retry() {
    let node = TestNode::start();
    let seen = node.put("k", "0").await;
    node.write(put("k", "1", Condition::None), again(first(1, seen))).await.unwrap();
    node.pool.stop();
    for id in 2..100 {
        node.write(put("k", "2", Condition::None), first(id, seen)).await.unwrap();
    }
    let copy = node.write(put("k", "2", Condition::None), first(2, seen)).await;
    assert!(matches!(copy, Err(RequestError::NotReady(_))), "a copy needs a read thread");
}
