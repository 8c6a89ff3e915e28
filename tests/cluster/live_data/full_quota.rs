//! A full quota accepts the commits that do not grow it, and no others.

use super::limits::{live_bytes, set};
use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::future::join_all;
use rangedb_client::proto::Keyspace;
use rangedb_client::{Client, Error, Isolation, TransactionOptions};
use rangedb_tests::{InProcessCluster, wait};
use std::time::Duration;

const FILE_BYTES: usize = 50_000;
const LIMIT: Duration = Duration::from_secs(30);

fn file() -> Bytes {
    vec![7; FILE_BYTES].into()
}

fn is_full<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error::KeyspaceFull { .. }))
}

/// A quota of two ranges, which meet at `full/m`. The first has the files `full/a0` to `full/a9`, and each has a counter.
/// Further files exceed the limit by themselves, so no deletion of a test makes room.
async fn start() -> Result<(InProcessCluster, Client)> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["full/m"]).await?;
    let client = client.with_timeout(LIMIT);
    for number in 0..10 {
        client.put(format!("full/a{number}"), file()).await?;
    }
    client.batch((0..25).map(|number| (format!("full/f{number}").into(), Some(file())))).await?;
    client.put("full/count", "20").await?;
    client.put("full/used", "20").await?;
    set(&client, Keyspace { prefix: "full/".into(), bytes_max: 1 << 20, ..Keyspace::default() })
        .await?;
    for key in ["full/b", "full/x"] {
        wait::until("the quota is full", LIMIT, async || {
            ensure!(is_full(&client.put(key, "").await), "a put was not refused");
            Ok(())
        })
        .await?;
    }
    Ok((cluster, client))
}

/// Deletes one key and writes a file at another, without a snapshot.
async fn replace(client: &Client, deleted: &str, written: String) -> Result<(), Error> {
    let writes = [(Bytes::from(deleted.to_owned()), None), (Bytes::from(written), Some(file()))];
    client.batch(writes).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_quota_accepts_commits_that_do_not_grow_it() -> Result<()> {
    let (cluster, client) = start().await?;
    let mut number = 0;
    // In one range, and in two.
    for counter in ["full/count", "full/used"] {
        for isolation in [Isolation::Serializable, Isolation::Snapshot, Isolation::ReadCommitted] {
            let txn = client.begin(TransactionOptions { isolation, ..Default::default() }).await?;
            // With two ranges, this read makes a serializable commit take two phases.
            txn.get("full/a9").await?;
            txn.delete(format!("full/a{number}"));
            txn.increment(counter, -1)?;
            txn.commit().await?;
            number += 1;
        }
        ensure!(client.get(counter).await?.is_some_and(|it| it.value == "17"));
    }
    let before = live_bytes(&client).await?;
    replace(&client, "full/a6", "full/z6".to_owned()).await?;
    client.batch([(Bytes::from("full/a7"), Some(file()))]).await?;
    ensure!(is_full(&replace(&client, "full/a8", "full/z8+".to_owned()).await), "one more byte");
    ensure!(is_full(&replace(&client, "full/a0", "full/z0".to_owned()).await), "an absent key");
    client.put("outside", file()).await?;
    ensure!(is_full(&replace(&client, "outside", "full/z0".to_owned()).await), "another prefix");
    ensure!(live_bytes(&client).await? == before);
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_quota_accepts_a_deleted_span_with_a_decrement() -> Result<()> {
    let (cluster, client) = start().await?;
    let mut number = 0;
    // The counter lies in the range of the span, and in the other one.
    for counter in ["full/count", "full/used"] {
        for isolation in [Isolation::Serializable, Isolation::Snapshot, Isolation::ReadCommitted] {
            let (before, prefix) = (live_bytes(&client).await?, format!("full/a{number}"));
            let txn = client.begin(TransactionOptions { isolation, ..Default::default() }).await?;
            txn.delete_prefix(prefix.clone());
            txn.increment(counter, -1)?;
            txn.commit().await?;
            ensure!(before - live_bytes(&client).await? == (prefix.len() + FILE_BYTES) as u64);
            number += 1;
        }
        ensure!(client.get(counter).await?.is_some_and(|it| it.value == "17"));
    }
    // The span frees one file, so two are too many, and no part of the commit is applied.
    let before = live_bytes(&client).await?;
    let txn = client.begin(TransactionOptions::default()).await?;
    txn.delete_prefix("full/a6");
    txn.increment("full/used", -1)?;
    txn.put("full/a6", file());
    txn.put("full/z6", file());
    ensure!(is_full(&txn.commit().await), "a key inside the span was freed twice");
    ensure!(live_bytes(&client).await? == before);
    ensure!(client.get("full/used").await?.is_some_and(|it| it.value == "17"));
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_bytes_of_one_deletion_are_used_by_one_commit() -> Result<()> {
    let (cluster, client) = start().await?;
    let before = live_bytes(&client).await?;
    // All these transactions begin while the file exists, and none of them checks anything by itself.
    let options = TransactionOptions { isolation: Isolation::ReadCommitted, ..Default::default() };
    for (deleted, prefix) in [("full/a0", "full/b"), ("full/a1", "full/x")] {
        let mut open = Vec::new();
        for number in 0..4 {
            let txn = client.begin(options).await?;
            txn.delete(deleted);
            txn.put(format!("{prefix}{number}"), file());
            open.push(txn);
        }
        let mut committed = 0;
        for txn in open {
            committed += usize::from(txn.commit().await.is_ok());
        }
        ensure!(committed == 1, "{committed} commits have replaced {deleted}");
    }
    let racing = (0..8).map(|number| replace(&client, "full/a2", format!("full/y{number}")));
    let committed = join_all(racing).await.iter().filter(|result| result.is_ok()).count();
    ensure!(committed == 1, "{committed} batches have replaced one file");
    ensure!(live_bytes(&client).await? == before);
    cluster.finish(&[]).await
}
