//! Conditions that are checked in the version cache.

use super::*;

#[tokio::test]
async fn a_condition_that_holds_in_the_cache_needs_no_read_thread() {
    let node = TestNode::start();
    let version = node.put("c", "1").await;
    let all = rangedb_mvcc::bounds(node.target().span());
    node.engine.cache_versions(&all.lower, &all.upper, 1_000).unwrap();
    node.pool.stop();
    let write = |key, condition, id| {
        node.work(put(key, "2", condition), first(id, node.oracle.now()), SOON)
    };
    let unchanged = Condition::VersionIs(version);
    let writes =
        vec![write("c", unchanged, 1), write("d", Condition::Absent, 2), write("c", unchanged, 3)];
    let results = node.run(writes).await;
    assert!(matches!(results[0], Ok(Some(new)) if new > version), "{results:?}");
    assert_eq!(results[0], results[1], "they share a timestamp");
    assert!(matches!(results[2], Err(RequestError::NotReady(_))), "a refusal needs a snapshot");
}
