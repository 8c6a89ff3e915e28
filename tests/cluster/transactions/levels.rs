//! The anomalies that each isolation level allows and forbids.

use anyhow::{Result, ensure};
use rangedb_client::{Client, Error, Isolation, RangeQuery, TransactionOptions};
use rangedb_tests::InProcessCluster;

async fn cluster() -> Result<(InProcessCluster, Client)> {
    // The two keys are in different ranges.
    let (cluster, client) = InProcessCluster::start_split_at(2, &["m"]).await?;
    client.put("a", "1").await?;
    client.put("z", "1").await?;
    Ok((cluster, client))
}

fn at(isolation: Isolation) -> TransactionOptions {
    TransactionOptions { isolation, ..TransactionOptions::default() }
}

/// Write skew: both transactions read that two are on call, and each takes one off.
async fn both_leave(client: &Client, isolation: Isolation) -> Result<Vec<Result<(), Error>>> {
    let first = client.begin(at(isolation)).await?;
    let second = client.begin(at(isolation)).await?;
    for txn in [&first, &second] {
        let on_call = txn.get_many(["a", "z"]).await?;
        ensure!(on_call.iter().all(|value| value.as_deref() == Some(b"1")), "{on_call:?}");
    }
    first.put("a", "0");
    second.put("z", "0");
    Ok(vec![first.commit().await.map(|_| ()), second.commit().await.map(|_| ())])
}

#[tokio::test(flavor = "multi_thread")]
async fn write_skew_is_allowed_by_snapshots_and_forbidden_by_serializable() -> Result<()> {
    let (cluster, client) = cluster().await?;
    let ended = both_leave(&client, Isolation::Snapshot).await?;
    ensure!(ended.iter().all(Result::is_ok), "snapshot isolation allows write skew: {ended:?}");
    client.put("a", "1").await?;
    client.put("z", "1").await?;
    let ended = both_leave(&client, Isolation::Serializable).await?;
    ensure!(ended[0].is_ok(), "{ended:?}");
    ensure!(matches!(ended[1], Err(Error::Conflict { .. })), "{ended:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_without_conflict_see_the_snapshot_and_are_not_checked() -> Result<()> {
    let (cluster, client) = cluster().await?;
    for also in ["nothing", "get", "check", "put"] {
        client.put("a", "1").await?;
        let txn = client.begin(at(Isolation::Serializable)).await?;
        client.put("a", "2").await?;
        txn.put("z", also);
        match also {
            "get" => drop(txn.get("a").await?),
            "check" => txn.check("a"),
            "put" => txn.put("a", "1"),
            _ => {}
        }
        let expected = [Some("1".into()), Some(also.into())];
        ensure!(txn.get_without_conflict("a").await? == expected[0]);
        ensure!(txn.get_many_without_conflict(["a", "z"]).await? == expected);
        let entries = txn.range_without_conflict(RangeQuery::all()).await?;
        ensure!(entries.into_iter().map(|entry| Some(entry.value)).eq(expected));
        match (also, txn.commit().await) {
            ("nothing", ended) => ensure!(ended.is_ok(), "{ended:?}"),
            (_, ended) => {
                ensure!(matches!(ended, Err(Error::Conflict { .. })), "{also}: {ended:?}")
            }
        }
    }

    let txn = client.begin_pessimistic(at(Isolation::Serializable)).await?;
    ensure!(txn.get_without_conflict("a").await? == Some("2".into()));
    client.put("a", "3").await?;
    ensure!(txn.range_without_conflict(RangeQuery::all()).await?[0].value == "2");
    txn.put("z", "locked").await?;
    txn.commit().await?;
    cluster.finish(&[]).await
}
