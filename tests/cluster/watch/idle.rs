//! A watch leaves the ranges quiescent in which nothing changes, and costs next to no processor time.

use super::gateway::Gateway;
use super::streams::{open_now, watch};
use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rangedb_client::Client;
use rangedb_tests::admin::split_at;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, http, rounds, speed, usage, wait};
use rangedb_types::Span;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// The number of ranges in continuous integration.
const RANGES: usize = 100;
const CONCURRENT_SPLITS: usize = 8;
const QUIESCENT_LIMIT: Duration = Duration::from_secs(120);
const ACTIVE_REPLICAS: &str = "rangedb_store_active_replicas_count";
const REPLICAS: &str = "rangedb_store_replicas_count";
/// Longer than the time after which a watch without changes moves on.
const WINDOW: Duration = Duration::from_secs(12);
const CHECKS: u32 = 12;
/// The processor time of a watch over a hundred idle ranges, in all nodes and gateways together.
const CORES_MAX: f64 = 0.1;
/// Without changes, a response says at least this often how far the watch has got.
const PROGRESS_MAX: Duration = Duration::from_secs(25);
/// A change arrives within this time, on a busy machine.
const ARRIVAL_MAX: Duration = Duration::from_secs(2);

fn key(number: usize) -> String {
    format!("idle/{number:05}")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_of_idle_ranges_lets_them_sleep_and_gets_changes_at_once() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    let ranges = rounds(RANGES);
    split(&client, ranges).await?;
    wait_until_quiescent(&cluster, ranges).await?;
    let without = cores(&mut cluster, ranges).await?;
    let gateway = Gateway::new(&cluster.gateways[0].grpc)?;
    let mut stream = open_now(&gateway, &watch(Span::all(), false)).await?;
    wait_until_quiescent(&cluster, ranges).await?;
    let with = cores(&mut cluster, ranges).await?;
    println!("{ranges} idle ranges: {without:.4} cores, with a watch {with:.4}");
    let cores_max = CORES_MAX * (ranges as f64 / RANGES as f64).max(1.0);
    speed::check(with - without < cores_max, format!("the watch: {:.3} cores", with - without))?;

    let first_version = stream.complete;
    let progress =
        timeout(speed::limit(PROGRESS_MAX), stream.receive_until(first_version + 1)).await;
    progress.context("the watch does not say how far it has got")??;

    for number in [0, ranges / 2, ranges - 1] {
        let begun = Instant::now();
        let version = client.put(key(number), "changed").await?.0;
        let acknowledged = begun.elapsed();
        let arrived = timeout(speed::limit(ARRIVAL_MAX), stream.receive_until(version)).await;
        arrived
            .with_context(|| format!("the change of range {number} did not arrive in time"))??;
        println!("written after {acknowledged:?}, delivered after {:?}", begun.elapsed());
    }
    let changes = stream.record.responses.iter().flat_map(|response| &response.changes);
    ensure!(changes.count() == 3, "other changes were delivered: {:?}", stream.record);
    // The watch is still open.
    wait_until_quiescent(&cluster, ranges).await?;
    cluster.finish(PEER_LOST).await
}

async fn split(client: &Client, ranges: usize) -> Result<()> {
    let splits = (1..ranges).map(|number| async move {
        split_at(client, key(number).as_bytes()).await.with_context(|| key(number))
    });
    stream::iter(splits).buffer_unordered(CONCURRENT_SPLITS).try_collect().await
}

/// The active replicas of all nodes; fails if there are too few replicas.
async fn active_replicas(cluster: &ProcessCluster, ranges: usize) -> Result<f64> {
    let (mut replicas, mut active) = (0.0, 0.0);
    for node in &cluster.nodes {
        replicas += http::metric(&node.http, REPLICAS).await?;
        active += http::metric(&node.http, ACTIVE_REPLICAS).await?;
    }
    ensure!(replicas >= 3.0 * ranges as f64, "{replicas} replicas of {ranges} ranges");
    Ok(active)
}

async fn wait_until_quiescent(cluster: &ProcessCluster, ranges: usize) -> Result<()> {
    wait::until("all replicas are quiescent", QUIESCENT_LIMIT, async || {
        let active = active_replicas(cluster, ranges).await?;
        ensure!(active == 0.0, "{active} replicas are active");
        Ok(())
    })
    .await
}

/// Waits until all ranges stay quiescent for a while, and returns the processor time that nodes and gateways take
/// meanwhile, in cores. Placement may still move a few leaders at first.
async fn cores(cluster: &mut ProcessCluster, ranges: usize) -> Result<f64> {
    let mut processes = Vec::new();
    for server in cluster.nodes.iter_mut().chain(&mut cluster.gateways) {
        processes.push(server.child()?.id());
    }
    let time = || processes.iter().map(|id| usage::processor_time(*id)).sum::<Result<Duration>>();
    let cluster = &*cluster;
    wait::until("all replicas stay quiescent", QUIESCENT_LIMIT, async || {
        let (begun, before) = (Instant::now(), time()?);
        for _ in 0..CHECKS {
            wait::let_run(WINDOW / CHECKS).await;
            let active = active_replicas(cluster, ranges).await?;
            ensure!(active == 0.0, "{active} replicas became active without a change");
        }
        let spent = time()?.saturating_sub(before);
        Ok(spent.as_secs_f64() / begun.elapsed().as_secs_f64())
    })
    .await
}
