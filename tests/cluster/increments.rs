//! Increments over gRPC, Pipeline, REST and the command line.

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use futures::future::{try_join, try_join_all};
use rangedb_client::proto::IncrementRequest;
use rangedb_client::{
    Client, Error, IncrementOptions, IncrementRefusal, TransactionOptions, TransactionScope,
    WatchQuery,
};
use rangedb_tests::{InProcessCluster, child, http};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread")]
async fn every_interface_increments_and_refuses_alike() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 2).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    client.put("text", "seven").await?;
    client.put("largest", i64::MAX.to_string()).await?;
    grpc(&client).await.context("gRPC")?;
    pipeline(&client).await.context("Pipeline")?;
    beside_transactions(&client).await.context("transactions")?;
    rest(&cluster.http_endpoints()).await.context("REST")?;
    command_line(&cluster.endpoints()).await.context("incr")?;
    ensure!(client.get("text").await?.context("text")?.value == "seven");
    ensure!(client.increment("largest", 0).await? == i64::MAX);
    cluster.finish(&[]).await
}

fn refusal(result: Result<i64, Error>) -> Option<IncrementRefusal> {
    result.err()?.increment_refusal()
}

async fn grpc(client: &Client) -> Result<()> {
    let created = client.increment_with("a", 5, IncrementOptions::new().ttl(HOUR)).await?;
    ensure!(created.value == 5 && client.increment("a", -7).await? == -2);
    let without_delta = IncrementRequest { key: "a".into(), ..IncrementRequest::default() };
    let last = client.key_value().increment(without_delta).await?.into_inner();
    let stored = client.get("a").await?.context("a")?;
    ensure!(last.value == -1 && stored.value == "-1" && stored.version.0 == last.version);
    ensure!(stored.expires_in.is_some_and(|left| left > HOUR / 2), "{stored:?}");
    ensure!(refusal(client.increment("text", 1).await) == Some(IncrementRefusal::NotANumber));
    ensure!(refusal(client.increment("largest", 1).await) == Some(IncrementRefusal::Overflow));
    Ok(())
}

/// A watch delivers the last sum of each version.
async fn pipeline(client: &Client) -> Result<()> {
    let (pipeline, begin) = (client.pipeline(), client.put("b", "0").await?);
    let increments = (0..500).map(|_| pipeline.increment_with("b", 1, IncrementOptions::new()));
    let mut sums = try_join_all(increments).await?;
    sums.sort_by_key(|sum| sum.value);
    ensure!(sums.iter().map(|sum| sum.value).eq(1..=500), "{sums:?}");
    let mut changes = Box::pin(client.watch(WatchQuery::key("b").after(begin)).await?);
    let rounds: Vec<_> = sums.chunk_by(|one, other| one.version == other.version).collect();
    ensure!(rounds.len() < sums.len(), "no two increments shared a round");
    for last in rounds.into_iter().filter_map(|round| round.last()) {
        let change = tokio::time::timeout(LIMIT, changes.next()).await?.context("a change")??;
        ensure!(change.version == last.version && change.value == last.value.to_string());
    }
    ensure!(refusal(pipeline.increment("text", 1).await) == Some(IncrementRefusal::NotANumber));
    Ok(())
}

/// No transaction overwrites an increment.
async fn beside_transactions(client: &Client) -> Result<()> {
    let add = |txn: TransactionScope| async move {
        let found = txn.get("c").await?.unwrap_or_else(|| "0".into());
        txn.put("c", (str::from_utf8(&found)?.parse::<i64>()? + 100).to_string());
        anyhow::Ok(())
    };
    for _ in 0..10 {
        let increment = async { anyhow::Ok(client.increment("c", 1).await?) };
        try_join(client.transact(TransactionOptions::default(), add), increment).await?;
    }
    ensure!(client.increment("c", 0).await? == 1010);
    Ok(())
}

async fn rest(gateways: &[String]) -> Result<()> {
    let post = async |gateway: usize, path: &str, headers: &[(&str, &str)]| {
        let request = format!("POST /increment/{path}");
        http::send(&gateways[gateway], &request, headers, b"").await?.json()
    };
    let once = [("Idempotency-Key", "visit 1")];
    let first = post(0, "e/f?by=-9007199254740993&ttl=1h", &once).await?;
    ensure!(first["value"] == "-9007199254740993" && first["version"].is_string(), "{first}");
    ensure!(post(0, "e%2Ff", &[]).await?["value"] == "-9007199254740992");
    ensure!(post(1, "e/f?by=-9007199254740993&ttl=1h", &once).await? == first);
    let stored = http::send(&gateways[0], "GET /keys/e/f", &[], b"").await?;
    ensure!(stored.body == b"-9007199254740992" && stored.head.contains("expires-in-ms"));
    for (key, code) in [("text", "not_a_number"), ("largest", "overflow")] {
        for headers in [&[][..], &[("Idempotency-Key", key)][..]] {
            let problem = post(0, key, headers).await?;
            ensure!(problem["status"] == 409 && problem["code"] == code, "{problem}");
        }
    }
    for (path, headers, field) in [
        ("", &[][..], "key"),
        ("e/f?by=1.5", &[][..], "by"),
        ("e/f?by=9223372036854775808", &[][..], "by"),
        ("e/f?ttl=30", &[][..], "ttl"),
        ("e/f", &[("If-Match", "\"1\"")][..], "If-Match"),
    ] {
        let problem = post(0, path, headers).await?;
        ensure!(problem["status"] == 400 && problem["field"] == field, "{problem}");
    }
    let with_body = http::send(&gateways[0], "POST /increment/e/f", &[], b"5").await?;
    ensure!(with_body.status == 400, "{with_body:?}");
    Ok(())
}

async fn command_line(endpoints: &[String]) -> Result<()> {
    for (line, code, printed) in [
        ("g", 0, "1\n"),
        ("g -5 --ttl 1h", 0, "-4\n"),
        ("g 1.5", 2, ""),
        ("text", 1, ""),
        ("largest", 1, ""),
    ] {
        let line = format!("--endpoints {} incr {line}", endpoints.join(","));
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let output = child::run("rangedb-cli", &words, LIMIT).await?;
        ensure!(output.code == Some(code) && output.stdout == printed, "{line}: {output:?}");
    }
    Ok(())
}
