//! Spans among the writes of gRPC and REST. The keys below `m` and the others lie in two ranges.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use rangedb_client::proto::transaction_write::{DeleteRange, Increment, WriteOp};
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::proto::{
    AcquireRequest, BatchRequest, BeginRequest, CommitRequest, Isolation, RollbackRequest,
    TransactionReads, TransactionWrite,
};
use rangedb_client::{ChangeKind, Client, RangeQuery, Version, WatchQuery};
use rangedb_tests::{InProcessCluster, http};
use serde_json::json;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Request, Status};

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn deleted_spans_commit_with_the_other_writes_and_conflict_like_them() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let client = client.with_timeout(LIMIT);
    for end in ["f", "y"] {
        for pessimistic in [false, true] {
            let case = format!("up to {end}, pessimistic: {pessimistic}");
            with_puts(&client, end, pessimistic).await.context(case)?;
        }
        conflicts(&client, end).await.context(format!("conflicts up to {end}"))?;
    }
    watched_batch(&client).await.context("a watched batch")?;
    rest(&client, &cluster.http_endpoints()[0]).await.context("REST")?;
    refusals(&client).await.context("refusals")?;
    cluster.finish(&[]).await
}

fn write(key: &'static str, write_op: WriteOp) -> TransactionWrite {
    TransactionWrite { key: key.into(), write_op: Some(write_op), ttl_ms: 0 }
}

fn put(key: &'static str) -> TransactionWrite {
    write(key, WriteOp::Put("1".into()))
}

fn delete(start: &'static str, end: &'static str) -> TransactionWrite {
    write(start, WriteOp::DeleteRange(DeleteRange { end: end.into(), ..Default::default() }))
}

async fn batch(client: &Client, writes: Vec<TransactionWrite>) -> Result<Version> {
    Ok(Version(client.key_value().batch(BatchRequest { writes }).await?.into_inner().version))
}

/// Leaves exactly the keys `a`, `b`, `c`, `d`, `x` and `z`, with the value 7.
async fn reset(client: &Client) -> Result<Version> {
    let puts = ["a", "b", "c", "d", "x", "z"].map(|key| write(key, WriteOp::Put("7".into())));
    batch(client, puts.into_iter().chain([delete("a", "zz")]).collect()).await
}

async fn expect(client: &Client, expected: &str) -> Result<()> {
    let entries = client.range(RangeQuery::between("a", "zz")).await?;
    let pairs =
        entries.map_ok(|it| format!("{}{}", it.key.escape_ascii(), it.value.escape_ascii()));
    let found = pairs.try_collect::<Vec<_>>().await?.join(" ");
    ensure!(found == expected, "`{found}` instead of `{expected}`");
    Ok(())
}

async fn begin(client: &Client, isolation: Isolation, pessimistic: bool) -> Result<Bytes> {
    let request = BeginRequest { isolation: isolation.into(), pessimistic, ..Default::default() };
    Ok(TransactionsClient::new(client.channel()).begin(request).await?.into_inner().token)
}

async fn acquire(client: &Client, token: Bytes, write: TransactionWrite) -> Result<Bytes, Status> {
    let request = AcquireRequest { token, writes: vec![write], read: false };
    Ok(TransactionsClient::new(client.channel()).acquire(request).await?.into_inner().token)
}

fn message(token: &Bytes, writes: &[TransactionWrite]) -> CommitRequest {
    let (token, writes, reads) =
        (token.clone(), writes.to_vec(), Some(TransactionReads::default()));
    CommitRequest { token, writes, reads, first_attempt: false }
}

async fn commit(
    client: &Client,
    token: &Bytes,
    writes: &[TransactionWrite],
) -> Result<u64, Status> {
    let messages = stream::iter([message(token, writes)]);
    Ok(TransactionsClient::new(client.channel()).commit(messages).await?.into_inner().version)
}

fn ensure_fails<T: std::fmt::Debug>(result: &Result<T, Status>, code: Code) -> Result<()> {
    ensure!(result.as_ref().is_err_and(|it| it.code() == code), "{result:?} instead of {code:?}");
    Ok(())
}

async fn with_puts(client: &Client, end: &'static str, pessimistic: bool) -> Result<()> {
    reset(client).await?;
    let mut token = begin(client, Isolation::Serializable, pessimistic).await?;
    if pessimistic {
        token = acquire(client, token, put("c")).await?;
    }
    let writes = [put("c"), delete("b", "d"), delete("c", end)];
    let version = commit(client, &token, &writes).await?;
    let rest = if end == "f" { "x7 z7" } else { "z7" };
    expect(client, &format!("a7 c1 {rest}")).await?;
    client.put("d", "2").await?;
    ensure!(commit(client, &token, &writes).await? == version, "the same Commit again");
    let other = [put("c"), delete("b", "zz")];
    ensure_fails(&commit(client, &token, &other).await, Code::InvalidArgument)?;
    expect(client, &format!("a7 c1 d2 {rest}")).await
}

/// The span has so many keys that the node searches its log.
async fn conflicts(client: &Client, end: &'static str) -> Result<()> {
    let written = if end == "f" { "e/new" } else { "n" };
    for (isolation, key, is_conflict) in [
        (Isolation::Snapshot, written, true),
        (Isolation::Serializable, written, true),
        (Isolation::Serializable, end, false),
        (Isolation::ReadCommitted, written, false),
    ] {
        let keys = (0..200).map(|number| (Bytes::from(format!("e/{number}")), Some(Bytes::new())));
        client.batch(keys).await?;
        // The node searches up to four times as many entries as were written since the snapshot.
        for _ in 0..16 {
            client.put("a", "7").await?;
        }
        let token = begin(client, isolation, false).await?;
        client.put(key, "2").await?;
        let result = commit(client, &token, &[delete("e", end)]).await;
        if is_conflict {
            ensure_fails(&result, Code::Aborted)?;
        } else {
            result?;
        }
        let count = client.count(RangeQuery::between("e", end)).await?;
        ensure!((count > 0) == is_conflict, "{isolation:?}, {key}: {count} keys");
    }
    Ok(())
}

async fn watched_batch(client: &Client) -> Result<()> {
    let before = reset(client).await?;
    let add = write("x", WriteOp::Increment(Increment { delta: 5, check: false }));
    let version = batch(client, vec![add, put("b"), delete("b", "y")]).await?;
    expect(client, "a7 b1 x5 z7").await?;
    let mut changes = client.watch(WatchQuery::between("a", "zz").after(before)).await?;
    let mut keys = vec!["a", "b", "c", "d", "x", "z"];
    loop {
        let change = timeout(LIMIT, changes.try_next()).await??.context("the watch has ended")?;
        ensure!(change.version == version, "{change:?}");
        keys.retain(|key| !change.affects(key.as_bytes()));
        match (change.kind, &change.key[..]) {
            (ChangeKind::Put, b"b") => keys.push("b"),
            (ChangeKind::Put, _) => break,
            _ => {}
        }
    }
    ensure!(keys == ["a", "z", "b"], "before the put of x, the watch has left {keys:?}");
    Ok(())
}

async fn rest(client: &Client, gateway: &str) -> Result<()> {
    reset(client).await?;
    let then = [json!({ "op": "delete_range", "key": "b", "end": "y" })];
    let body = json!({ "conditions": [{ "key": "c", "value": "7" }], "then": then }).to_string();
    let headers = [("Content-Type", "application/json")];
    let answer = http::send(gateway, "POST /batch", &headers, body.as_bytes()).await?.json()?;
    ensure!(answer["succeeded"] == true, "{answer}");
    let open = [json!({ "op": "delete_range", "key": "a", "end": "" })];
    let conditional = json!({ "conditions": [{ "key": "a", "value": "7" }], "then": open });
    for body in [json!({ "writes": open }), conditional] {
        let body = body.to_string();
        let answer = http::send(gateway, "POST /batch", &headers, body.as_bytes()).await?.json()?;
        ensure!(answer.to_string().contains("to_last_key"), "{answer}");
    }
    expect(client, "a7 z7").await
}

async fn refusals(client: &Client) -> Result<()> {
    let (mut rpc, all) = (TransactionsClient::new(client.channel()), [delete("a", "zz")]);
    let token = begin(client, Isolation::Snapshot, false).await?;
    for open in [delete("", "zz"), delete("a", "")] {
        let writes = vec![open];
        ensure_fails(&commit(client, &token, &writes).await, Code::InvalidArgument)?;
        let batch = client.key_value().batch(BatchRequest { writes }).await;
        ensure_fails(&batch, Code::InvalidArgument)?;
    }
    let mut request = Request::new(stream::iter([message(&token, &all)]));
    request.metadata_mut().insert("rangedb-non-atomic", "true".parse()?);
    ensure_fails(&rpc.commit(request).await, Code::InvalidArgument)?;
    rpc.rollback(RollbackRequest { token: token.clone(), key: "a".into() }).await?;
    ensure_fails(&commit(client, &token, &all).await, Code::Aborted)?;
    let token = begin(client, Isolation::Snapshot, true).await?;
    ensure_fails(&acquire(client, token.clone(), delete("a", "b")).await, Code::InvalidArgument)?;
    // Without a lock, its Rollback could not tell that it has committed.
    ensure_fails(&commit(client, &token, &all).await, Code::InvalidArgument)?;
    expect(client, "a7 z7").await
}
