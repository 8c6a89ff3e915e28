//! The maximum age of a stale read is a bound: its session and the kept versions may ask for a newer state.

use super::commands::{administer, start_smallest};
use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use rangedb_client::{Condition, Consistency, Error, RangeQuery, TransactionOptions, Version};
use rangedb_tests::admin;
use std::time::Duration;

const STALE: Consistency = Consistency::Stale(Duration::from_secs(300));

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_read_returns_no_value_that_its_client_has_found_deleted() -> Result<()> {
    let (cluster, writer) = start_smallest().await?;
    let mut returned = Vec::new();
    for read in ["get", "batch_get", "pipeline", "condition", "get_for_update"] {
        let reader = cluster.client().await?;
        reader.put(read, "deleted").await?;
        writer.delete(read).await?;
        let is_absent = match read {
            "get" => reader.get(read).await?.is_none(),
            "batch_get" => reader.batch_get([read]).await? == [None],
            "pipeline" => reader.pipeline().get(read).await?.is_none(),
            "condition" => {
                let refused = reader.put_if(read, "", Condition::VersionIs(Version(1))).await;
                matches!(refused, Err(Error::ConditionFailed { current: None }))
            }
            _ => {
                let txn = reader.begin_pessimistic(TransactionOptions::default()).await?;
                let found = txn.get_for_update(read).await?;
                txn.rollback().await?;
                found.is_none()
            }
        };
        ensure!(is_absent, "{read}");
        let counted = reader.count(RangeQuery::all().consistency(STALE)).await?;
        if counted > 0 || reader.get_with(read, STALE).await?.is_some() {
            returned.push(read);
        }
    }
    ensure!(returned.is_empty(), "the value returns after {returned:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_read_takes_a_newer_version_if_the_oldest_one_is_gone() -> Result<()> {
    let (cluster, writer) = start_smallest().await?;
    admin::set_config(&writer, "range_merge_size", "0B").await?;
    admin::split_at(&writer, b"m").await?;
    // Each of these sessions begins at a version at which only the first range has keys.
    let mut readers = Vec::new();
    for _ in 0..4 {
        let reader = cluster.client().await?;
        reader.put("a", "kept").await?;
        readers.push(reader);
    }
    writer.put("z", "old").await?;
    writer.put("z", "new").await?;
    administer(&cluster, "reclaim --yes z").await?;

    ensure!(readers[0].get_with("z", STALE).await?.is_some_and(|it| it.value == "new"));
    ensure!(readers[1].batch_get_with(["a", "z"], STALE).await?.iter().all(Option::is_some));
    ensure!(readers[2].count(RangeQuery::all().consistency(STALE)).await? == 2);
    let entries = readers[3].range(RangeQuery::all().consistency(STALE)).await?;
    let values: Vec<_> = entries.map_ok(|entry| entry.value).try_collect().await?;
    ensure!(values == ["kept", "new"], "{values:?}");
    cluster.finish(&[]).await
}
