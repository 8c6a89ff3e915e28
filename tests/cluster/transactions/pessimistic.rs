//! Pessimistic transactions with the SDK and with the command-line client.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::{Error, Isolation, RangeQuery, TransactionOptions};
use rangedb_tests::child::{Output, run_with_state};
use rangedb_tests::{InProcessCluster, speed};
use std::path::Path;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(30);
/// Lifetime of locks that are not renewed.
const LIFETIME: Duration = Duration::from_secs(4);

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_keeps_its_locks_and_sees_its_writes() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(2, &["m"]).await?;
    client.put("a", "1").await?;
    client.put("z", "1").await?;
    let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
    ensure!(txn.get_for_update("a").await?.as_deref() == Some(&b"1"[..]));
    txn.put("b", "new").await?;
    txn.delete("z").await?;
    ensure!(txn.get("z").await?.is_none(), "it sees its own deletion");
    let seen = txn.range(RangeQuery::all()).await?;
    let keys: Vec<_> = seen.iter().map(|entry| &entry.key[..]).collect();
    ensure!(keys == [b"a", b"b"], "{keys:?}");
    let last = txn.range(RangeQuery::all().reverse().limit(1)).await?;
    ensure!(&last[0].key[..] == b"b", "{last:?}");
    // Other clients do not see uncommitted writes, and wait to write.
    ensure!(client.get("z").await?.is_some() && client.get("b").await?.is_none());
    let other = client.clone();
    let waiting = tokio::spawn(async move { other.put("a", "2").await });
    // The transaction continues at another client.
    let saved = txn.save();
    drop(txn);
    let txn = client.resume_pessimistic(saved);
    let version = txn.commit().await?;
    let after = waiting.await??;
    ensure!(after > version, "{after} after {version}");
    ensure!(client.get("z").await?.is_none());
    ensure!(client.get("b").await?.context("it was committed")?.version == version);
    let again = txn.commit().await;
    ensure!(matches!(again, Err(Error::Invalid { .. })), "{again:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_calls_of_a_transaction_are_all_committed() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(2, &["m"]).await?;
    client.put("r", "1").await?;
    let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
    let (a, b, y, r) =
        tokio::join!(txn.put("a", "1"), txn.put("b", "1"), txn.put("y", "1"), txn.get("r"));
    a?;
    b?;
    y?;
    ensure!(r?.as_deref() == Some(&b"1"[..]));
    let version = txn.commit().await?;
    for key in ["a", "b", "y"] {
        let found = client.get(key).await?.context("it was acknowledged")?;
        ensure!(found.version == version, "{key}: {found:?}, committed at {version}");
    }
    cluster.finish(&[]).await
}

/// After a failed call it is unknown which locks were acquired: the call must be repeated, or the transaction
/// rolled back.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_failed_call_only_its_repetition_is_accepted() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(2, &["m"]).await?;
    let holder = client.begin_pessimistic(TransactionOptions::default()).await?;
    holder.put("k", "1").await?;
    let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
    txn.put("a", "2").await?;
    let failed = tokio::time::timeout(Duration::from_millis(400), txn.put("k", "2")).await;
    ensure!(failed.is_err(), "the key is locked");
    let (other, committed) = (txn.put("b", "2").await, txn.commit().await);
    ensure!(matches!(other, Err(Error::Invalid { .. })), "{other:?}");
    ensure!(matches!(committed, Err(Error::Invalid { .. })), "{committed:?}");
    holder.commit().await?;
    // Also after a resume at another client.
    let txn = client.resume_pessimistic(txn.save());
    let other = txn.delete("k").await;
    ensure!(matches!(other, Err(Error::Invalid { .. })), "{other:?}");
    txn.put("k", "2").await?;
    txn.put("b", "2").await?;
    let version = txn.commit().await?;
    for key in ["a", "b", "k"] {
        let found = client.get(key).await?.context("it was acknowledged")?;
        ensure!(found.version == version, "{key}: {found:?}, committed at {version}");
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_that_is_too_large_counts_as_a_failed_call_with_locks() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    let keys: Vec<String> = (0..14).map(|number| format!("large/{number}")).collect();
    for key in &keys {
        client.put(key.clone(), vec![7; 4 << 20]).await?;
    }
    let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
    ensure!(txn.get_many_for_update(keys).await.is_err(), "the values fit into the answer");
    let other = txn.put("z", "1").await;
    ensure!(matches!(other, Err(Error::Invalid { .. })), "{other:?}");
    txn.rollback().await?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn serializable_checks_reads_that_were_not_locked() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(2, &["m"]).await?;
    let options =
        TransactionOptions { isolation: Isolation::Serializable, ..TransactionOptions::default() };
    for read_a_span in [false, true] {
        client.put("a", "1").await?;
        let txn = client.begin_pessimistic(options).await?;
        if read_a_span {
            txn.range(RangeQuery::between("a", "c")).await?;
        } else {
            txn.get("a").await?;
        }
        txn.put("z", "1").await?;
        client.put("a", "2").await?;
        let committed = txn.commit().await;
        ensure!(matches!(committed, Err(Error::Conflict { .. })), "{committed:?}");
        ensure!(client.get("z").await?.is_none());
    }
    cluster.finish(&[]).await
}

/// The transaction is neither committed, rolled back nor renewed.
#[tokio::test(flavor = "multi_thread")]
async fn locks_of_a_dead_client_expire() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(2, &["m"]).await?;
    let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
    txn.put("a", "dead").await?;
    txn.put("z", "dead").await?;
    drop(txn);
    let begun = Instant::now();
    let patient = client.with_timeout(LIMIT);
    patient.put("z", "alive").await?;
    patient.put("a", "alive").await?;
    speed::at_most("until the keys are free", begun.elapsed(), LIFETIME + Duration::from_secs(5))?;
    for key in ["a", "z"] {
        let found = client.get(key).await?.context("it was written")?;
        ensure!(&found.value[..] == b"alive", "{key}: {found:?}");
    }
    cluster.finish(&[]).await
}

async fn run_cli(endpoints: &str, home: &Path, command: &str) -> Result<Output> {
    let mut arguments = vec!["--endpoints".to_owned(), endpoints.to_owned()];
    arguments.extend(command.split(' ').map(str::to_owned));
    run_with_state("rangedb-cli", &arguments, home, LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_keeps_a_transaction_between_its_calls() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(2, &["m"]).await?;
    let home = tempfile::tempdir()?;
    let endpoints = cluster.endpoints().join(",");
    client.put("a", "1").await?;
    for begin in ["txn begin", "txn begin --pessimistic"] {
        let call = async |command: &str| run_cli(&endpoints, home.path(), command).await;
        let begun = call(begin).await?;
        ensure!(begun.code == Some(0), "{begun:?}");
        for arguments in ["txn put b new", "txn delete a"] {
            let done = call(arguments).await?;
            ensure!(done.code == Some(0), "{arguments}: {done:?}");
        }
        let found = call("txn get b").await?;
        ensure!(found.stdout == "new\n", "{found:?}");
        let range = call("txn range a c").await?;
        ensure!(range.stdout == "b\tnew\n", "{range:?}");
        ensure!(client.get("b").await?.is_none(), "not committed yet");
        let committed = call("txn commit").await?;
        ensure!(committed.code == Some(0), "{committed:?}");
        let found = client.get("b").await?.context("it is committed")?;
        ensure!(committed.stdout.trim() == found.version.0.to_string(), "{committed:?}");
        let over = call("txn commit").await?;
        ensure!(over.code == Some(2), "{over:?}");
        client.delete("b").await?;
        client.put("a", "1").await?;
    }
    cluster.finish(&[]).await
}

/// Watches and the change log of backups keep all writes of one version in memory.
#[tokio::test(flavor = "multi_thread")]
async fn the_size_limit_counts_all_calls_of_a_transaction() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
    let value = bytes::Bytes::from(vec![7; 4 << 20]);
    for number in 0..15 {
        txn.put(format!("large/{number}"), value.clone()).await?;
    }
    let refused = txn.put("large/last", value).await.err().context("it was accepted")?;
    ensure!(refused.to_string().contains("at most 67108864 bytes in all"), "{refused}");
    txn.rollback().await?;
    cluster.finish(&[]).await
}
