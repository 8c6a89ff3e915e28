//! Three servers without calls make few syncs. Afterwards their promises about time hold, and they detect a hung disk and
//! a copied folder.

use super::disks;
use super::idle::CLOSED_AGE_MAX;
use super::setup::until;
use super::trio::{Layout, Trio};
use crate::cluster::Cluster;
use crate::counters::metric;
use crate::faults::folders::{COPY_AGE, expect_refusal};
use crate::workloads::keys::plain::CheckedKeys;
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::WatchRequest;
use rangedb_client::{Client, Consistency};
use rangedb_sim_world::now;
use rangedb_types::Timestamp;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Two extensions of the oracle's window, two counters of folders, and every five seconds a probe and the recovery floors.
/// That is 4.4, and a short count may find one more of each.
const SYNCS_PER_SECOND_MAX: f64 = 4.9;
/// In this time a node stores the recovery points of its last writes.
const SETTLING_TIME: Duration = Duration::from_secs(8);
/// Of the oracle's time, including the duration of a call.
const TIME_ERROR_MAX: Duration = Duration::from_millis(200);
/// For how long a key outlives the idle time.
const TTL_LEFT: Duration = Duration::from_secs(1);
/// Of a quiet watch, by `docs/develop/watch.md`.
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(10);

pub async fn run(length: Duration) -> Result<()> {
    let mut trio = Trio::start(Layout::WholeServers).await?;
    let (client, began) = (trio.clients[1].clone(), now());
    let first = client.put_with_ttl("expiring", "value", SETTLING_TIME + length + TTL_LEFT).await?;
    sleep(SETTLING_TIME).await;
    count_syncs(&trio.cluster, length).await?;

    let by_replicas = || metric("rangedb_gateway_replica_reads_total replica");
    let before = by_replicas();
    let stale = client.get_with(CheckedKeys::name(0), Consistency::Stale(CLOSED_AGE_MAX)).await?;
    ensure!(stale.is_some() && by_replicas() == before + 1, "no follower answers a stale read");
    ensure!(client.get("expiring").await?.is_some(), "a key has expired early");
    sleep(TTL_LEFT + TIME_ERROR_MAX).await;
    ensure!(client.get("expiring").await?.is_none(), "a key has not expired");
    let (passed, last) = (now() - began, client.put("later", "value").await?);
    let counted = Timestamp(last.0).physical_ms() - Timestamp(first.0).physical_ms();
    let error = passed.abs_diff(Duration::from_millis(counted));
    ensure!(error <= TIME_ERROR_MAX, "the oracle has counted {counted} ms in {passed:?}");
    check_progress(&client).await?;

    trio.began = now();
    disks::hang(&trio, Duration::from_secs(6)).await?;
    check_copy(&trio.cluster).await?;
    trio.check_history().await
}

async fn count_syncs(cluster: &Cluster, length: Duration) -> Result<()> {
    let servers = cluster.servers();
    let before: Vec<_> = servers.iter().map(|server| server.disk().syncs()).collect();
    sleep(length).await;
    for (server, before) in servers.iter().zip(before) {
        let rate = (server.disk().syncs() - before) as f64 / length.as_secs_f64();
        println!("{server}: {rate:.2} syncs a second");
        ensure!(rate > 0.0 && rate <= SYNCS_PER_SECOND_MAX, "{server}: {rate} syncs a second");
    }
    Ok(())
}

async fn check_progress(client: &Client) -> Result<()> {
    let mut watch = client.key_value().watch(WatchRequest::default()).await?.into_inner();
    let mut version = 0;
    for _ in 0..2 {
        let response = timeout(PROGRESS_INTERVAL_MAX, watch.message()).await;
        let next = response.context("a watch is silent")??.context("a watch has ended")?.version;
        ensure!(next > version, "a watch stays at {version}");
        version = next;
    }
    Ok(())
}

/// All servers lose power, so the peers know only the counters that they have stored.
async fn check_copy(cluster: &Cluster) -> Result<()> {
    until("the servers are ready", async || cluster.check_ready()).await?;
    let servers = cluster.servers();
    let copy = Rc::new(cluster.copy(&servers[2]));
    sleep(COPY_AGE).await;
    servers.iter().for_each(|server| server.power_off());
    servers[..2].iter().for_each(|server| server.start());
    expect_refusal(&copy).await;
    servers[2].start();
    until("the original is admitted", async || cluster.check_ready()).await
}
