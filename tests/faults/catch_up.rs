//! A node that was down for longer than the leader keeps its log catches up by a snapshot.

use anyhow::{Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::workload::{Profile, percentile_ms};
use rangedb_tests::{ProcessCluster, Topology, Workload, admin, full, http, seed, speed, wait};
use std::time::{Duration, Instant};

/// Writes while the node is down.
const WRITES: usize = 20_000;
const WRITES_FULL: usize = 200_000;
const WRITES_LIMIT: Duration = Duration::from_secs(600);
/// The leader keeps no more log than this for nodes that are down. (An entry holds many writes.)
const NODE_SETTINGS: &str =
    "raft_retain = \"1MiB\"\nraft_retain_entries = 300\nraft_retain_total = 0\n";
/// The same, but the disk has space to keep more log for nodes that are down, and the node's log soon exceeds its
/// limit.
const LARGE_DISK_SETTINGS: &str = "raft_retain = \"1MiB\"\nraft_retain_entries = 300\n\
                             raft_log = { file_bytes = \"1MiB\", purge_threshold = \"4MiB\" }\n";
/// Writes of 16 KiB each.
const LARGE_WRITES: u32 = 1500;
/// The longest time without any acknowledged write.
const PAUSE_LIMIT: Duration = Duration::from_secs(1);
const STEADY_TIME: Duration = Duration::from_secs(3);
const INSTALLED: &str = "rangedb_snapshot_installed_total";

#[tokio::test(flavor = "multi_thread")]
async fn a_returning_node_catches_up_by_snapshot_without_delaying_writes() -> Result<()> {
    let topology = Topology { node_settings: NODE_SETTINGS.to_owned(), ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    let leader = admin::ranges(&client).await?[0].leader_node_id;
    let nodes = admin::nodes(&client).await?;
    let away = cluster.nodes.iter().position(|server| {
        nodes.iter().any(|node| node.address == server.grpc && node.node_id != leader)
    });
    let away = away.expect("two of three do not lead");

    let profile = Profile {
        pipeline: true,
        writers: 64,
        readers: 1,
        value_bytes: 256,
        ..Profile::new(seed())
    };
    let workload = Workload::start(&cluster.endpoints(), profile).await?;
    wait::let_run(STEADY_TIME).await;
    let stopped = Instant::now();
    let before = workload.latencies(stopped - STEADY_TIME, stopped);
    cluster.nodes[away].kill()?;
    let wanted = workload.acknowledged() + if full() { WRITES_FULL } else { WRITES };
    wait::until("enough was written", WRITES_LIMIT, async || {
        ensure!(workload.acknowledged() >= wanted, "{} of {wanted}", workload.acknowledged());
        Ok(())
    })
    .await?;

    let started = Instant::now();
    cluster.nodes[away].start()?;
    cluster.nodes[away].wait_until_ready().await?;
    let caught_up = Instant::now();
    // Ready means that a rolling restart may stop the next node.
    let installed = http::metric(&cluster.nodes[away].http, INSTALLED).await?;
    ensure!(installed >= 1.0, "it was ready before it had caught up");
    wait::let_run(STEADY_TIME).await;
    let end = Instant::now();
    let during = workload.latencies(started, end);
    let pause = workload.longest_pause(stopped, end);
    let finished = workload.stop().await?;
    println!("{:?}", finished.verify(&client).await?);
    ensure!(admin::verify_replicas(&client).await? == 3, "three replicas");
    println!(
        "ready {:?} after the start; p50/p99 before {:.1}/{:.1} ms, during catch-up \
         {:.1}/{:.1} ms",
        caught_up - started,
        percentile_ms(&before, 5000),
        percentile_ms(&before, 9900),
        percentile_ms(&during, 5000),
        percentile_ms(&during, 9900),
    );
    speed::at_most("the longest pause of writes", pause, PAUSE_LIMIT)?;
    cluster.finish(PEER_LOST).await
}

/// Regression: ten seconds of downtime caused a snapshot of every range written in the meantime.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_away_for_a_while_needs_no_snapshot() -> Result<()> {
    let topology =
        Topology { node_settings: LARGE_DISK_SETTINGS.to_owned(), ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    let write = async |round: u32| {
        let writes = (0..LARGE_WRITES).map(|number| {
            let client = client.clone();
            async move { client.put(format!("{round}-{number}"), vec![7_u8; 16 << 10]).await }
        });
        let written = stream::iter(writes).buffer_unordered(16).try_collect::<Vec<_>>().await;
        written.map(|written| written.len())
    };
    ensure!(write(0).await? == LARGE_WRITES as usize);
    let leader = admin::ranges(&client).await?[0].leader_node_id;
    let nodes = admin::nodes(&client).await?;
    let away = cluster.nodes.iter().position(|server| {
        nodes.iter().any(|node| node.address == server.grpc && node.node_id != leader)
    });
    let away = away.expect("two of three do not lead");
    cluster.nodes[away].kill()?;
    write(1).await?;
    // Logs are truncated once per second.
    wait::let_run(STEADY_TIME).await;
    cluster.nodes[away].start()?;
    cluster.nodes[away].wait_until_ready().await?;
    ensure!(admin::verify_replicas(&client).await? == 3, "three replicas");
    let installed = http::metric(&cluster.nodes[away].http, INSTALLED).await.unwrap_or_default();
    ensure!(installed < 1.0, "{installed} snapshots were installed");
    cluster.finish(PEER_LOST).await
}
