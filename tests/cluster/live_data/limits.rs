//! Key spaces that evict nothing refuse new data when they are full, and key spaces give their keys a time to live.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use rangedb_client::proto::error_detail::Kind;
use rangedb_client::proto::{
    Eviction, GetRequest, Keyspace, ListKeyspacesRequest, PutRequest, RemoveKeyspaceRequest,
    SetKeyspaceRequest,
};
use rangedb_client::{Client, RangeQuery};
use rangedb_proto::error::detail_of;
use rangedb_tests::{InProcessCluster, wait};
use std::time::Duration;
use tonic::{Code, Status};

pub const BYTES_MAX: u64 = 2 << 20;
pub const VALUE_BYTES: usize = 16 << 10;
/// Keys that do not fit into the key space.
const TOO_MANY: u64 = 2 * BYTES_MAX / VALUE_BYTES as u64;
/// Time until nodes and gateways know a new limit, or that there is room again.
const LIMIT: Duration = Duration::from_secs(30);
const TTL_MS: u64 = 600_000;

/// Sets the rules of a key space.
pub async fn set(client: &Client, keyspace: Keyspace) -> Result<()> {
    client
        .admin()
        .set_keyspace(SetKeyspaceRequest {
            keyspace: Some(keyspace),
            replace: true,
            remove_history: false,
        })
        .await?;
    Ok(())
}

async fn put(client: &Client, key: String) -> Result<(), Status> {
    let (key, value) = (key.into(), vec![7; VALUE_BYTES].into());
    let put = PutRequest { key, value, ..PutRequest::default() };
    client.key_value().put(put).await.map(|_| ())
}

/// The bytes of all keys of the key space and their values.
pub async fn live_bytes(client: &Client) -> Result<u64> {
    let entries = client.range(RangeQuery::prefix("full/")).await?;
    let entries: Vec<_> = entries.try_collect().await?;
    let bytes: usize = entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum();
    Ok(bytes as u64)
}

pub fn is_full(status: &Status) -> bool {
    let kind = detail_of(status).and_then(|detail| detail.kind);
    status.code() == Code::ResourceExhausted && matches!(kind, Some(Kind::KeyspaceFull(_)))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_key_space_refuses_new_data_until_keys_are_deleted() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["full/m"]).await?;
    let eviction = Eviction::None.into();
    let prefix = "full/".into();
    let bytes_max = BYTES_MAX;
    set(&client, Keyspace { prefix, bytes_max, eviction, ttl_default_ms: 0, history_ms: 0 })
        .await?;
    // The keys are in both ranges.
    let key = |number: u64| format!("full/{}{number:06}", ["a", "z"][number as usize % 2]);
    let mut number = 1;
    wait::until("the key space is full", LIMIT, async || {
        let refused = loop {
            ensure!(number <= TOO_MANY, "{TOO_MANY} keys were accepted");
            match put(&client, key(number)).await {
                Ok(()) => number += 1,
                Err(status) => break status,
            }
        };
        ensure!(is_full(&refused), "{refused:?}");
        let live_bytes = live_bytes(&client).await?;
        ensure!(live_bytes > BYTES_MAX / 2, "refused at {live_bytes} of {BYTES_MAX} bytes");
        Ok(())
    })
    .await?;
    let live_bytes = live_bytes(&client).await?;
    ensure!(live_bytes <= BYTES_MAX, "{live_bytes} bytes are live, the limit is {BYTES_MAX}");
    ensure!(client.get(key(1)).await?.is_some(), "nothing is evicted");
    client.put("other", vec![7; VALUE_BYTES]).await?;

    client.delete_range("full/", "full/m").await?;
    for number in (0..20).map(|number| 2 * number + 1) {
        client.delete(key(number)).await?;
    }
    wait::until("deletions make room", LIMIT, async || Ok(put(&client, key(2)).await?)).await?;
    wait::until("placement hears of the deletions", LIMIT, async || {
        let request = ListKeyspacesRequest {};
        let listed = client.admin().list_keyspaces(request).await?.into_inner().keyspaces;
        ensure!(listed.len() == 1 && listed[0].live_bytes <= BYTES_MAX, "{listed:?}");
        Ok(())
    })
    .await?;

    let removed = RemoveKeyspaceRequest { prefix: "full/".into() };
    client.admin().remove_keyspace(removed).await?;
    wait::until("the limit is gone", LIMIT, async || {
        for number in 0..TOO_MANY {
            put(&client, key(number)).await?;
        }
        Ok(())
    })
    .await?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_space_gives_a_time_to_live_to_puts_without_one() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &[]).await?;
    let (prefix, eviction) = ("session/".into(), Eviction::None.into());
    set(
        &client,
        Keyspace { prefix, bytes_max: 0, eviction, ttl_default_ms: TTL_MS, history_ms: 0 },
    )
    .await?;
    let left = async |key: &'static str, ttl_ms| -> Result<u64> {
        let put = PutRequest { key: key.into(), ttl_ms, ..PutRequest::default() };
        client.key_value().put(put).await?;
        let get = GetRequest { key: key.into(), context: None };
        let found = client.key_value().get(get).await?.into_inner();
        ensure!(found.found, "{key} was written");
        Ok(found.ttl_ms)
    };
    let default = left("session/1", 0).await?;
    ensure!((1..=TTL_MS).contains(&default), "the rules hold at once: {default} ms are left");
    let own = left("session/2", 2 * TTL_MS).await?;
    ensure!(own > TTL_MS, "a time to live of its own has precedence: {own} ms");
    ensure!(left("other", 0).await? == 0, "other keys do not expire");
    client.batch([(Bytes::from("session/3"), Some(Bytes::from("in a transaction")))]).await?;
    let found = client.get("session/3").await?.context("it was written")?;
    ensure!(found.expires_in.is_some(), "{found:?}");
    cluster.finish(&[]).await
}
