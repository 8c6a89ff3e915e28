//! Later writes renew, replace and remove a time to live, and a condition fails if its key expires during the commit.

use super::calls::{expiry, wait_until_passed};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::{GetRequest, GetResponse, PutRequest};
use rangedb_client::{Client, Conditional, Operations, TransactionOptions, Version};
use rangedb_tests::{InProcessCluster, http, wait};
use std::time::Duration;
use tonic::Status;

/// Long enough for a few writes on a busy machine.
const SHORT_MS: u64 = 3_000;
const LONG_MS: u64 = 600_000;
const LIMIT: Duration = Duration::from_secs(30);

async fn put(client: &Client, request: PutRequest) -> Result<Version, Status> {
    Ok(Version(client.key_value().put(request).await?.into_inner().version))
}

fn value(key: &'static str, ttl_ms: u64) -> PutRequest {
    PutRequest { key: key.into(), value: key.into(), ttl_ms, ..PutRequest::default() }
}

fn renewal(key: &'static str, ttl_ms: u64) -> PutRequest {
    PutRequest { key: key.into(), keep_value: true, ttl_ms, ..PutRequest::default() }
}

async fn get(client: &Client, key: &'static str) -> Result<GetResponse> {
    let request = GetRequest { key: key.into(), context: None };
    Ok(client.key_value().get(request).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn later_writes_renew_and_remove_a_time_to_live() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let keys = ["expires", "kept", "renewed", "replaced", "stays"];
    let mut last = Version::ZERO;
    for key in keys {
        last = put(&client, value(key, SHORT_MS)).await?;
    }
    let left = get(&client, "stays").await?.ttl_ms;
    ensure!((1..=SHORT_MS).contains(&left), "{left} ms are left of {SHORT_MS}");
    put(&client, value("replaced", LONG_MS)).await?;
    put(&client, value("stays", 0)).await?;
    let renewed = put(&client, renewal("renewed", LONG_MS)).await?;
    // Without a time to live, the value is kept for good.
    put(&client, renewal("kept", 0)).await?;
    wait_until_passed(&client, 0, expiry(last, SHORT_MS)).await?;

    let gone = get(&client, "expires").await?;
    ensure!(gone == GetResponse::default(), "{gone:?}");
    for (key, expires) in [("kept", false), ("renewed", true), ("replaced", true), ("stays", false)]
    {
        let found = get(&client, key).await?;
        ensure!(found.found && found.value == key, "{key}: {found:?}");
        let left = if expires { 1..=LONG_MS } else { 0..=0 };
        ensure!(left.contains(&found.ttl_ms), "{key}: {found:?}");
    }
    ensure!(get(&client, "renewed").await?.version == renewed.0, "a renewal is a write");

    // The storage node removes the key itself, too.
    let address = cluster.http_endpoints().into_iter().next().context("a gateway")?;
    wait::until("the storage node removes the key", LIMIT, async || {
        let removed = http::metric(&address, "rangedb_node_expired_keys_total").await?;
        ensure!(removed >= 1.0, "{removed}");
        Ok(())
    })
    .await?;
    ensure!(get(&client, "renewed").await?.found, "only expired keys are removed");
    cluster.finish(&[]).await
}

/// The write to the other range waits for a lock until the key of the condition has expired.
#[tokio::test(flavor = "multi_thread")]
async fn a_condition_must_hold_until_the_last_range_has_its_write() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let client = client.with_timeout(LIMIT);
    let fenced = |version| {
        Conditional::new().version_is("lease", version).then(Operations::new().put("z", "fenced"))
    };
    let version = client.put_with_ttl("lease", "mine", Duration::from_millis(LONG_MS)).await?;
    ensure!(client.conditional(fenced(version)).await?.succeeded, "the lease is valid");

    let holder = client.begin_pessimistic(TransactionOptions::default()).await?;
    holder.get_for_update("z").await?;
    let version = client.put_with_ttl("lease", "mine", Duration::from_secs(1)).await?;
    let release = async {
        wait::until("the lease has expired", LIMIT, async || {
            ensure!(
                client.put("clock", "tick").await?.since(version) > Duration::from_millis(1_010)
            );
            Ok(())
        })
        .await?;
        anyhow::Ok(holder.rollback().await?)
    };
    let (outcome, released) = tokio::join!(client.conditional(fenced(version)), release);
    released?;
    ensure!(!outcome?.succeeded, "it was committed after the lease had expired");
    cluster.finish(&[]).await
}
