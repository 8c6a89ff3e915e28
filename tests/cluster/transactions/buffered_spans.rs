//! How the Rust client buffers the deletion of a span. The keys below `e` and the others lie in two ranges.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use rangedb_client::{
    Client, Conditional, Entry, Error, Isolation, Operations, RangeQuery, TransactionOptions,
};
use rangedb_tests::InProcessCluster;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_span_hides_stored_keys_and_earlier_writes() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["e"]).await?;
    let client = client.with_timeout(Duration::from_secs(60));
    for isolation in [Isolation::Serializable, Isolation::Snapshot, Isolation::ReadCommitted] {
        own_writes(&client, isolation).await.context(format!("{isolation:?}"))?;
    }
    for (start, end) in [("", "z"), ("a", ""), ("z", "a")] {
        let txn = client.begin(TransactionOptions::default()).await?;
        txn.delete_range(start, end);
        let refused = client.resume(txn.save()).commit().await;
        ensure!(matches!(refused, Err(Error::Invalid { .. })), "{start}, {end}: {refused:?}");
    }
    let writes = Operations::new().put("b", "6").delete_range("a", "z").increment("f", 1);
    client.conditional(Conditional::new().then(writes)).await?;
    ensure!(stored(&client).await? == "f=1");
    cluster.finish(&[]).await
}

fn listed(entries: &[Entry]) -> String {
    let text = |it: &Entry| format!("{}={}", it.key.escape_ascii(), it.value.escape_ascii());
    entries.iter().map(text).collect::<Vec<_>>().join(" ")
}

async fn stored(client: &Client) -> Result<String> {
    let entries: Vec<Entry> =
        client.range(RangeQuery::between("a", "z")).await?.try_collect().await?;
    Ok(listed(&entries))
}

async fn own_writes(client: &Client, isolation: Isolation) -> Result<()> {
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    client.batch(keys.map(|key| (Bytes::from(key), Some(Bytes::from("5"))))).await?;
    let txn = client.begin(TransactionOptions { isolation, ..Default::default() }).await?;
    txn.put("b", "6");
    txn.increment("e", 1)?;
    txn.delete_range("b", "d");
    txn.delete_range("c", "f");
    txn.delete_prefix("g");
    txn.put("c", "7");
    txn.increment("d", 1)?;
    txn.check("e");
    let txn = client.resume(txn.save());
    ensure!(txn.get("b").await?.is_none() && txn.get("e").await?.is_none());
    let expected = [None, Some(Bytes::from("7")), None, Some(Bytes::from("5"))];
    ensure!(txn.get_many(["b", "c", "e", "f"]).await? == expected);
    let all = || RangeQuery::between("a", "z");
    for (query, expected) in [
        (all(), "a=5 c=7 d=1 f=5 h=5"),
        (all().limit(3).reverse(), "h=5 f=5 d=1"),
        (all().after("d").limit(1), "f=5"),
        (RangeQuery::prefix("g"), ""),
    ] {
        let found = listed(&txn.range(query).await?);
        ensure!(found == expected, "{found}, not {expected}");
    }
    txn.commit().await?;
    ensure!(stored(client).await? == "a=5 c=7 d=1 f=5 h=5");
    Ok(())
}
