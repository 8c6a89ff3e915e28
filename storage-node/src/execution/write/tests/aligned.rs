//! The conditional writes and the gets of the etcd API.

use super::*;
use rangedb_types::etcd::{KeyHeader, revision};

fn aligned(request_id: u128, seen_version: Timestamp) -> WriteIdentity {
    let policy = WritePolicy { is_aligned: true, ..WritePolicy::default() };
    WriteIdentity { policy, ..first(request_id, seen_version) }
}

fn create(key: &str) -> WriteOperation {
    put(key, "new", Condition::Absent)
}

fn cache_all(node: &TestNode) {
    let all = rangedb_mvcc::bounds(node.target().span());
    node.engine.cache_versions(&all.lower, &all.upper, 1_000).unwrap();
}

#[tokio::test]
async fn aligned_writes_of_one_message_need_no_read_thread_and_share_no_timestamp() {
    let node = TestNode::start();
    let long = node.put("c", &"v".repeat(4096)).await;
    cache_all(&node);
    node.pool.stop();
    let writes = vec![
        node.work(create("d"), aligned(1, long), SOON),
        node.work(create("e"), first(2, long), SOON),
        node.work(put("c", "2", Condition::VersionIs(long)), aligned(3, long), SOON),
    ];
    let results = node.run(writes).await;
    let [Ok(Some(d)), Ok(Some(e)), Ok(Some(c))] = results[..] else { panic!("{results:?}") };
    assert!(c.is_aligned() && d.is_aligned() && c != d && e != c && e != d, "{results:?}");
}

#[tokio::test]
async fn a_retry_finds_its_aligned_version_and_a_late_creation_does_not_outlive_its_store() {
    let node = TestNode::start();
    let seen = node.put("c", "1").await;
    let created = node.write(create("d"), aligned(1, seen)).await.unwrap();
    assert!(created.is_aligned());
    let removal = WriteOperation::DeleteRange { span: node.target().span().clone() };
    let removed = node.write(removal, first(2, seen)).await.unwrap();
    assert_eq!(node.value("d").await, None);
    cache_all(&node);
    for identity in [aligned(3, seen), again(aligned(3, seen))] {
        let late = node.write(create("e"), identity).await;
        assert_eq!(late, Err(RequestError::ConditionFailed { current: None }));
    }
    assert_eq!(node.write(create("d"), again(aligned(1, seen))).await, Ok(created));
    assert!(node.write(create("e"), aligned(4, removed)).await.unwrap().is_aligned());
}

#[tokio::test]
async fn chained_puts_count_once_each_also_if_their_timestamps_arrive_out_of_order() {
    let node = TestNode::start();
    let seen = node.put("c", "1").await;
    let chained = |request_id, lease, retry| {
        let value =
            Some(KeyHeader { version: 1, lease, ..KeyHeader::default() }.encode(&[0; 2000]));
        let put =
            WriteOperation::Put { key: "d".into(), value, ttl_ms: 0, condition: Condition::None };
        let policy =
            WritePolicy { is_aligned: true, chain_base: Some(Timestamp::ZERO), has_own_ttl: false };
        node.work(put, WriteIdentity { policy, retry, ..first(request_id, seen) }, SOON)
    };
    let created = node.run(vec![chained(1, 0, false)]).await.remove(0).unwrap().unwrap();
    cache_all(&node);
    let [early, late, now] = [1, 2, 3].map(|ms| Timestamp::new(created.physical_ms() + ms, 0));
    node.oracle.jump_to(now);
    node.oracle.next.lock().extend([early, late]);
    let puts = [(2, 0, false), (3, 0, false), (4, 7, false), (2, 0, true)];
    let results = node.run(puts.map(|(id, lease, retry)| chained(id, lease, retry)).into()).await;
    let (record, newest) = node.read("d", node.oracle.now()).await.unwrap();
    let refused = Err(RequestError::ConditionFailed { current: None });
    assert_eq!(results, [Ok(Some(late)), Ok(Some(newest)), refused.clone(), Ok(Some(late))]);
    let header = KeyHeader::decode(&record).unwrap();
    assert_eq!((header.create_revision, header.version), (revision(Timestamp::ZERO, created), 3));

    let removal = WriteOperation::DeleteRange { span: node.target().span().clone() };
    node.write(removal, first(5, seen)).await.unwrap();
    node.put("c", "2").await;
    assert_eq!(node.run(vec![chained(6, 0, false)]).await, [refused], "its store was removed");
}

#[tokio::test]
async fn a_get_at_a_version_that_is_known_to_be_past_needs_no_timestamp() {
    let node = TestNode::start();
    let written = node.put("c", "1").await;
    node.oracle.set_unavailable(true);
    let at = ReadAt { version: Timestamp(written.0 + 100), is_past: true, ..ReadAt::default() };
    let (source, deadline) = (ReadSource::Leader(node.target()), Instant::now() + SOON);
    let values = node.reader.get_at(&source, vec!["c".into()], usize::MAX, at, deadline).await;
    assert_eq!(values.unwrap()[0].as_ref().map(|it| it.version), Some(written));
}

#[tokio::test]
async fn gets_ask_the_oracle_for_a_while_after_one_has_overtaken_a_write() {
    let node = TestNode::start();
    let source = ReadSource::Leader(node.target());
    let get = |version| {
        let at = ReadAt { version, is_past: true, ..ReadAt::default() };
        node.reader.get_at(&source, vec!["c".into()], usize::MAX, at, Instant::now() + SOON)
    };
    let (late, read) = (node.oracle.now(), node.oracle.now());
    get(read).await.unwrap();
    node.oracle.next.lock().push(late);
    assert!(node.put("c", "1").await > read);
    // Only a get that asks the oracle finds out that these versions are in the future.
    let [soon, later] = [1_000, 60_000].map(|ms| Timestamp::new(read.physical_ms() + ms, 0));
    assert!(matches!(get(soon).await, Err(RequestError::FutureVersion)));
    get(later).await.unwrap();
}
