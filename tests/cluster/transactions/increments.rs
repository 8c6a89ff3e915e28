//! Increments among the writes of transactions and batches. The keys below `m` and the others lie in two ranges.

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use rangedb_client::proto::transaction_write::{Increment, WriteOp};
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::proto::{AcquireRequest, BeginRequest, CommitRequest, TransactionWrite};
use rangedb_client::{
    Client, Conditional, Error, IncrementOptions, IncrementRefusal, Isolation, Operations,
    RangeQuery, Transaction, TransactionOptions,
};
use rangedb_tests::{InProcessCluster, http};
use serde_json::{Value, json};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread")]
async fn increments_commit_with_the_other_writes_and_conflict_only_after_a_read() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let client = client.with_timeout(Duration::from_secs(60));
    client.put("text", "seven").await?;
    for isolation in [Isolation::Snapshot, Isolation::Serializable] {
        for other in ["b", "y"] {
            conflicts(&client, isolation, other)
                .await
                .context(format!("{isolation:?}, {other}"))?;
        }
    }
    own_writes(&client).await.context("own writes")?;
    repeated(&client).await.context("repeated commits")?;
    concurrent(&client).await.context("concurrent batches")?;
    rest(&client, &cluster.http_endpoints()[0]).await.context("REST")?;
    unsupported(&client, &cluster.endpoints()[0]).await.context("refusals")?;
    cluster.finish(&[]).await
}

async fn begin(client: &Client, isolation: Isolation) -> Result<Transaction> {
    Ok(client.begin(TransactionOptions { isolation, ..Default::default() }).await?)
}

async fn number(client: &Client, key: &'static str) -> Result<i64> {
    Ok(str::from_utf8(&client.get(key).await?.context(key)?.value)?.parse()?)
}

async fn conflicts(client: &Client, isolation: Isolation, other: &'static str) -> Result<()> {
    for read in ["nothing", "another key", "get", "get_many", "range", "check"] {
        client.batch([("a".into(), Some("5".into())), (other.into(), None)]).await?;
        let txn = begin(client, isolation).await?;
        txn.increment("a", 1)?;
        txn.put(other, "");
        match read {
            "another key" => drop(txn.get("c").await?),
            "get" => ensure!(txn.get("a").await? == Some("6".into())),
            "get_many" => ensure!(txn.get_many(["a"]).await? == [Some("6".into())]),
            "range" => ensure!(txn.range(RangeQuery::prefix("a")).await?[0].value == "6"),
            "check" => txn.check("a"),
            _ => {}
        }
        client.increment("a", 10).await?;
        let done = txn.commit().await;
        let is_read = !matches!(read, "nothing" | "another key");
        ensure!(matches!(done, Err(Error::Conflict { .. })) == is_read, "{read}: {done:?}");
        ensure!(number(client, "a").await? == if is_read { 15 } else { 16 }, "{read}");
    }
    Ok(())
}

async fn own_writes(client: &Client) -> Result<()> {
    let keys = ["o/1", "o/2", "o/3", "o/4", "o/5"];
    client.batch(keys[..4].iter().map(|key| ((*key).into(), Some("100".into())))).await?;
    let txn = begin(client, Isolation::Serializable).await?;
    txn.put("o/1", "10");
    txn.delete("o/2");
    txn.increment("o/3", 20)?;
    keys.iter().try_for_each(|key| txn.increment(*key, 1))?;
    txn.put("o/4", "07");
    let refusal = |key, delta| txn.increment(key, delta).err()?.increment_refusal();
    ensure!(refusal("o/4", 1) == Some(IncrementRefusal::NotANumber));
    ensure!(refusal("o/3", i64::MAX) == Some(IncrementRefusal::Overflow));
    let values = async |txn: &Transaction, query| {
        anyhow::Ok(txn.range(query).await?.into_iter().map(|it| it.value).collect::<Vec<_>>())
    };
    let (all, expected) = (|| RangeQuery::prefix("o/"), ["11", "1", "121", "07", "1"]);
    ensure!(values(&txn, all()).await? == expected);
    ensure!(values(&txn, all().reverse().limit(3)).await? == ["1", "07", "121"]);
    ensure!(values(&txn, all().keys_only()).await?.len() == 5);
    txn.commit().await?;
    ensure!(values(&begin(client, Isolation::Snapshot).await?, all()).await? == expected);
    Ok(())
}

/// The second transaction keeps the expiry that the first one has set.
async fn repeated(client: &Client) -> Result<()> {
    for (sum, ttl) in [(1, HOUR), (2, 9 * HOUR)] {
        let txn = begin(client, Isolation::Serializable).await?;
        for key in ["d", "w"] {
            txn.increment_with(key, 1, IncrementOptions::new().ttl(ttl))?;
        }
        let version = client.resume(txn.save()).commit().await?;
        ensure!(client.resume(txn.save()).commit().await? == version);
        for key in ["w", "d"] {
            let stored = client.get(key).await?.context(key)?;
            ensure!(stored.value == sum.to_string() && stored.version == version, "{stored:?}");
            ensure!(stored.expires_in.is_some_and(|left| left < 2 * HOUR), "{stored:?}");
        }
    }
    Ok(())
}

async fn concurrent(client: &Client) -> Result<()> {
    let transfer = |from, to| {
        let both = Operations::new().increment(from, -1).increment(to, 1);
        client.conditional(Conditional::new().then(both))
    };
    try_join_all(["f", "v"].repeat(10).into_iter().map(|to| transfer("e", to))).await?;
    for from in ["e", "v"] {
        let error = transfer(from, "text").await.err().context("text was incremented")?;
        ensure!(error.increment_refusal() == Some(IncrementRefusal::NotANumber), "{error}");
        ensure!(error.to_string().contains("`text`"), "{error}");
    }
    ensure!(try_join_all(["e", "f", "v"].map(|key| number(client, key))).await? == [-20, 10, 10]);
    Ok(())
}

async fn rest(client: &Client, gateway: &str) -> Result<()> {
    let post = async |path: &str, body: Value| {
        let headers = [("Content-Type", "application/json")];
        http::send(gateway, &format!("POST {path}"), &headers, body.to_string().as_bytes())
            .await?
            .json()
    };
    let writes = json!([
        { "op": "increment", "key": "g" },
        { "op": "increment", "key": "u", "by": i64::MAX / 3 },
    ]);
    let token = post("/transactions", json!({})).await?["token"].take();
    post("/batch", json!({ "writes": writes })).await?;
    post("/batch", json!({ "conditions": [{ "key": "g", "value": "1" }], "then": writes })).await?;
    post("/transactions/commit", json!({ "token": token, "writes": writes, "reads": [] })).await?;
    let problem = post("/batch", json!({ "writes": writes })).await?;
    ensure!(problem["status"] == 409 && problem["code"] == "overflow", "{problem}");
    ensure!(number(client, "g").await? == 3 && number(client, "u").await? == i64::MAX - 1);
    Ok(())
}

async fn unsupported(client: &Client, gateway: &str) -> Result<()> {
    let mut rpc = TransactionsClient::connect(format!("http://{gateway}")).await?;
    let write_op = Some(WriteOp::Increment(Increment::default()));
    let writes = vec![TransactionWrite { key: "h".into(), write_op, ttl_ms: 0 }];
    let token = rpc
        .begin(BeginRequest { pessimistic: true, ..Default::default() })
        .await?
        .into_inner()
        .token;
    let acquired = rpc.acquire(AcquireRequest { token, writes: writes.clone(), read: false }).await;
    let token = begin(client, Isolation::Snapshot).await?.save().token;
    let commit = CommitRequest { token, writes, ..Default::default() };
    let mut import = tonic::Request::new(futures::stream::iter([commit]));
    import.metadata_mut().insert("rangedb-non-atomic", "true".parse()?);
    for refusal in [acquired.err(), rpc.commit(import).await.err()] {
        let refusal = refusal.context("it was accepted")?;
        ensure!(refusal.message().contains("cannot increment"), "{refusal}");
    }
    Ok(())
}
