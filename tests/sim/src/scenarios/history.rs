//! A prefix keeps a day of history. Its consumer is away for 23 hours, in which ranges split, merge and move, all servers
//! restart, and other keys are collected and reclaimed. Then it gets every change once and in order.
//!
//! Most of the time passes while the servers are off, because that costs no events.

use super::conclude;
use super::setup::{self, until};
use crate::cluster::{Cluster, admin};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use rangedb_client::proto::{
    Keyspace, MergeRangeRequest, MoveReplicaRequest, RangeStatus, ReclaimRequest,
    SetKeyspaceRequest,
};
use rangedb_client::{ChangeKind, Client, Error, Version, WatchQuery};
use rangedb_types::Timestamp;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const PREFIX: &str = "events/";
const FIRST_KEY: &str = "events/a";
/// The keys on both sides of the key space, which begin in its range.
const OTHER_KEYS: [&str; 2] = ["cart", "orders"];
const HOUR: Duration = Duration::from_secs(3_600);
const HISTORY_MS: u64 = 24 * 3_600_000;
const HOURS_AWAY: u32 = 23;
const ROUNDS: u32 = 4;
const CHANGE_LIMIT: Duration = Duration::from_secs(60);

type Written = (Version, ChangeKind, Bytes);

pub async fn run() -> Result<()> {
    let mut plan = setup::plan();
    (plan.workloads, plan.shape.nodes) = (Vec::new(), 4);
    plan.limits.node_dead_after = Duration::from_secs(300);
    let cluster = setup::start(&plan).await?;
    let keyspace =
        Keyspace { prefix: PREFIX.into(), history_ms: HISTORY_MS, ..Keyspace::default() };
    let request =
        SetKeyspaceRequest { keyspace: Some(keyspace), replace: true, remove_history: false };
    let client = cluster.client();
    until("the history is set", async || Ok(client.admin().set_keyspace(request.clone()).await?))
        .await?;
    let position = client.put(FIRST_KEY, "first").await?;
    drop(client);

    let mut written = Vec::new();
    for round in 0..ROUNDS {
        let client = cluster.client();
        write(&client, &mut written).await?;
        match round {
            0 => setup::split(&client, "events/m").await?,
            1 => move_replica(&client).await?,
            2 => merge(&client).await?,
            _ => reclaim_other_key(&client).await?,
        }
        write(&client, &mut written).await?;
        await_collection(&client).await?;
        drop(client);
        switch_off(&cluster, HOUR * HOURS_AWAY / ROUNDS).await?;
    }
    let client = cluster.client();
    await_collection(&client).await?;
    write(&client, &mut written).await?;
    let age = Timestamp(written[written.len() - 1].0.0).since(Timestamp(position.0));
    ensure!(age >= HOUR * HOURS_AWAY, "only {age:?} have passed");
    check_history(&client, position, &written).await?;
    drop(client);

    switch_off(&cluster, HOUR * 2).await?;
    await_refusal(&cluster.client(), FIRST_KEY, position).await?;
    conclude(&[], format!("{} changes after {age:.0?}", written.len()))
}

/// Puts keys on both sides of the split, and deletes one of them and a span.
async fn write(client: &Client, written: &mut Vec<Written>) -> Result<()> {
    for key in [FIRST_KEY, "events/b", "events/x", "events/y"] {
        written.push((client.put(key, "later").await?, ChangeKind::Put, key.into()));
    }
    let version = client.delete_range("events/b", "events/c").await?;
    written.push((version, ChangeKind::DeleteRange, "events/b".into()));
    written.push((client.delete("events/x").await?, ChangeKind::Delete, "events/x".into()));
    Ok(())
}

async fn check_history(client: &Client, position: Version, written: &[Written]) -> Result<()> {
    let first = client.get_at(FIRST_KEY, position).await?;
    ensure!(first.is_some_and(|it| it.value == "first"), "the read at the position");
    let mut changes = client.watch(WatchQuery::prefix(PREFIX).after(position)).await?;
    for wanted in written {
        let change = timeout(CHANGE_LIMIT, changes.try_next()).await??.context("it has ended")?;
        ensure!(
            (change.version, change.kind, change.key.clone()) == *wanted,
            "{change:?} instead of {wanted:?}"
        );
    }
    Ok(())
}

/// Waits until a version of the present is collected outside of the key space.
async fn await_collection(client: &Client) -> Result<()> {
    let mut replaced = Vec::new();
    for key in OTHER_KEYS {
        replaced.push((key, client.put(key, "old").await?));
        client.put(key, "new").await?;
    }
    for (key, version) in replaced {
        await_refusal(client, key, version).await?;
    }
    Ok(())
}

async fn await_refusal(client: &Client, key: &'static str, version: Version) -> Result<()> {
    until("an old version is collected", async || {
        let found = client.get_at(key, version).await;
        ensure!(matches!(found, Err(Error::VersionTooOld { .. })), "{key}: {found:?}");
        Ok(())
    })
    .await
}

async fn switch_off(cluster: &Cluster, time: Duration) -> Result<()> {
    let servers = cluster.servers();
    for server in &servers {
        server.kill();
    }
    sleep(time).await;
    for server in &servers {
        server.start();
    }
    until("the servers are ready", async || cluster.check_ready()).await?;
    let client = cluster.client();
    for key in [FIRST_KEY, "events/z"].into_iter().chain(OTHER_KEYS) {
        until("the ranges have leaders", async || Ok(client.get(key).await?)).await?;
    }
    Ok(())
}

async fn first_range(client: &Client) -> Result<RangeStatus> {
    let ranges = admin::ranges(client).await?;
    ranges.into_iter().find(|it| it.start == PREFIX).context("the key space has no range")
}

async fn move_replica(client: &Client) -> Result<()> {
    let from_node_id = until("the range has a leader", async || {
        let leader = first_range(client).await?.leader_node_id;
        ensure!(leader != 0);
        Ok(leader)
    })
    .await?;
    until("the replica has moved", async || {
        let range = first_range(client).await?;
        let is_on = |node_id| range.replicas.iter().any(|it| it.node_id == node_id);
        if !is_on(from_node_id) {
            return Ok(());
        }
        let nodes = admin::nodes(client).await?;
        let to_node_id =
            nodes.iter().map(|it| it.node_id).find(|id| !is_on(*id)).context("it is moving")?;
        let request = MoveReplicaRequest {
            range_id: range.range_id,
            from_node_id,
            to_node_id,
            dry_run: false,
        };
        anyhow::bail!("{:?}", client.admin().move_replica(request).await)
    })
    .await
}

async fn merge(client: &Client) -> Result<()> {
    until("the ranges have merged", async || {
        let range = first_range(client).await?;
        if range.end == "events0" {
            return Ok(());
        }
        let request = MergeRangeRequest { range_id: range.range_id, ..Default::default() };
        anyhow::bail!("{:?}", client.admin().merge_range(request).await)
    })
    .await
}

async fn reclaim_other_key(client: &Client) -> Result<()> {
    let request = ReclaimRequest { prefix: OTHER_KEYS[0].into(), all_keys: false };
    client.admin().reclaim(request).await?;
    Ok(())
}
