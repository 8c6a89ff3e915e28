//! Plain gRPC and REST.

use super::{check_all, start};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::backups_client::BackupsClient;
use rangedb_client::proto::replication_client::ReplicationClient;
use rangedb_client::proto::transaction_write::WriteOp;
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::{Client, RangeQuery, proto as v1};
use rangedb_tests::http;
use std::fmt::Debug;
use tonic::{Code, Status};

#[tokio::test(flavor = "multi_thread")]
async fn requests_with_two_readings_are_refused() -> Result<()> {
    let cluster = start().await?;
    let (client, http) = (cluster.client().await?, &cluster.gateways[0].http);
    check_all([
        ("a commit without reads", commit_without_reads(&client).await),
        ("a late repetition", late_repetition(&client).await),
        ("a used idempotency key", used_key(&client, http).await),
        ("a read at a small number", small_version(&client, http).await),
        ("a cursor without its bounds", cursor_of_other_list(&client, http).await),
        ("rules that are not given", missing_rules(&client).await),
        ("an empty bound", empty_bounds(&client).await),
        ("an empty prefix", empty_prefixes(&client).await),
    ])?;
    cluster.finish(&[]).await
}

fn ensure_invalid<T: Debug>(result: Result<T, Status>, remedy: &str) -> Result<()> {
    let is_invalid =
        |it: &Status| it.code() == Code::InvalidArgument && it.message().contains(remedy);
    ensure!(result.as_ref().is_err_and(is_invalid), "{remedy}: {result:?}");
    Ok(())
}

async fn commit_without_reads(client: &Client) -> Result<()> {
    let mut rpc = TransactionsClient::new(client.channel());
    let token = rpc.begin(v1::BeginRequest::default()).await?.into_inner().token;
    let write_op = Some(WriteOp::Put("1".into()));
    let writes = vec![v1::TransactionWrite { key: "skew".into(), write_op, ..Default::default() }];
    let commit = v1::CommitRequest { token, writes, ..Default::default() };
    ensure_invalid(rpc.commit(futures::stream::iter([commit])).await, "`reads`")
}

/// REST sends a seen version that is a minute old, so that of a late repetition lies after the first attempt.
async fn late_repetition(client: &Client) -> Result<()> {
    let (mut rpc, mut answers) = (client.key_value(), Vec::new());
    for _attempt in 0..2 {
        let context = Some(v1::RequestContext {
            request_id: vec![7; 16].into(),
            seen_version: client.put("clock", "").await?.0,
            retry: true,
            search_kept_only: true,
            ..Default::default()
        });
        let (key, start, end) = ("late/n".into(), "late/a".into(), "late/b".into());
        let increment =
            v1::IncrementRequest { key, context: context.clone(), ..Default::default() };
        let deletion =
            v1::DeleteRangeRequest { start, end, context: context.clone(), ..Default::default() };
        let put = v1::PutRequest { key: "late/p".into(), context, ..Default::default() };
        answers.push([
            rpc.increment(increment).await?.into_inner().version,
            rpc.delete_range(deletion).await?.into_inner().version,
            rpc.put(put).await?.into_inner().version,
        ]);
    }
    ensure!(answers[0] == answers[1], "{answers:?}");
    Ok(())
}

async fn used_key(client: &Client, address: &str) -> Result<()> {
    let (long, other_long) = ("a".repeat(2_000), "b".repeat(2_000));
    let cases = [
        (("PUT /keys/used/0", "1"), ("PUT /keys/used/0", "2")),
        (("PUT /keys/used/1", &long[..]), ("PUT /keys/used/1", &other_long[..])),
        (("PUT /keys/used/2", "1"), ("DELETE /keys/used/2", "")),
        (("DELETE /keys/used/3", ""), ("PUT /keys/used/3", "1")),
        (("PUT /keys/used/4?ttl=1h", "1"), ("PATCH /keys/used/4?ttl=2h", "")),
        (("POST /increment/used/5?by=2", ""), ("POST /increment/used/5?by=3", "")),
    ];
    for (number, (first, other)) in cases.into_iter().enumerate() {
        let key = format!("used/{number}");
        let send = async |(request, body): (&str, &str)| {
            http::send(address, request, &[("Idempotency-Key", &key)], body.as_bytes()).await
        };
        client.put(key.clone(), "40").await?;
        let written = send(first).await?;
        let latest = client.put(key.clone(), "later").await?;
        let (refused, repeated) = (send(other).await?, send(first).await?);
        ensure!(refused.status == 422, "{key}: {refused:?}");
        ensure!(written.status == 200 && repeated.body == written.body, "{key}: {repeated:?}");
        ensure!(client.get(key.clone()).await?.context("no key")?.version == latest, "{key}");
    }
    Ok(())
}

async fn small_version(client: &Client, address: &str) -> Result<()> {
    client.put("early", "1").await?;
    let read = http::get(address, "/keys/early?at=3600").await?;
    ensure!(read.0 == 410, "{read:?}");
    Ok(())
}

async fn cursor_of_other_list(client: &Client, address: &str) -> Result<()> {
    for key in ["list/a/1", "list/a/2", "list/b/1"] {
        client.put(key, "").await?;
    }
    let page = http::get(address, "/keys?prefix=list/a/&limit=1").await?.1;
    let page: serde_json::Value = serde_json::from_str(&page)?;
    let cursor = page["cursor"].as_str().context("no cursor")?;
    for (query, status) in
        [("limit=5", 400), ("prefix=list/a/&reverse", 400), ("prefix=list/a/", 200)]
    {
        let next = http::get(address, &format!("/keys?{query}&cursor={cursor}")).await?;
        ensure!(next.0 == status, "{query}: {next:?}");
    }
    Ok(())
}

async fn missing_rules(client: &Client) -> Result<()> {
    let set = async |ttl_default_ms, replace| {
        let (prefix, bytes_max) = ("rules/".into(), 1 << 20);
        let keyspace =
            Some(v1::Keyspace { prefix, bytes_max, ttl_default_ms, eviction: 0, history_ms: 0 });
        client
            .admin()
            .set_keyspace(v1::SetKeyspaceRequest { keyspace, replace, remove_history: false })
            .await
    };
    set(60_000, false).await?;
    ensure_invalid(set(0, false).await, "`replace`")?;
    let stored = set(0, true).await?.into_inner().keyspace.context("no rules")?;
    ensure!(stored.ttl_default_ms == 0, "{stored:?}");
    Ok(())
}

async fn empty_bounds(client: &Client) -> Result<()> {
    let deletion = |start: &'static [u8], end: &'static [u8]| v1::DeleteRangeRequest {
        start: start.into(),
        end: end.into(),
        ..Default::default()
    };
    let mut rpc = client.key_value();
    for key in [&b"z"[..], b"\xff\xffk"] {
        client.put(key, "1").await?;
    }
    ensure_invalid(rpc.delete_range(deletion(b"", b"")).await, "from_first_key")?;
    ensure_invalid(rpc.delete_range(deletion(b"y", b"")).await, "to_last_key")?;
    let both = v1::DeleteRangeRequest { to_last_key: true, ..deletion(b"y", b"z") };
    ensure_invalid(rpc.delete_range(both).await, "to_last_key")?;
    rpc.delete_range(deletion(b"\xff\xff", b"")).await?;
    ensure!(client.count(RangeQuery::between("y", "")).await? == 1, "only the prefix is deleted");
    let flags = deletion(b"", b"");
    rpc.delete_range(v1::DeleteRangeRequest { from_first_key: true, to_last_key: true, ..flags })
        .await?;
    ensure!(client.count(RangeQuery::all()).await? == 0);
    Ok(())
}

async fn empty_prefixes(client: &Client) -> Result<()> {
    let version = client.put("clock", "").await?.0;
    let rewind = v1::RewindRequest { version, ..Default::default() };
    ensure_invalid(BackupsClient::new(client.channel()).rewind(rewind).await, "all_keys")?;
    ensure_invalid(client.admin().reclaim(v1::ReclaimRequest::default()).await, "all_keys")?;
    let offer = v1::AllowReplicationRequest { name: "link".into(), ..Default::default() };
    ensure_invalid(
        ReplicationClient::new(client.channel()).allow_replication(offer).await,
        "all_keys",
    )
}
