//! A node that was down catches up from the log, or by a snapshot if the others have not kept their logs for so long.

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rangedb_client::Client;
use rangedb_client::proto::TransferLeaderRequest;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::workload::{Profile, percentile_ms};
use rangedb_tests::{ProcessCluster, Topology, Workload, admin, full, http, seed, speed, wait};
use std::ops::Range;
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
/// Logs that are far shorter than a fiftieth of the data, unless they are kept for a node that is down.
const SHORT_LOG_SETTINGS: &str = "raft_retain = \"32KiB\"\nraft_retain_entries = 4\n\
                             raft_log = { file_bytes = \"1MiB\", purge_threshold = \"4MiB\" }\n";
const LARGE_VALUE_BYTES: usize = 16 << 10;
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

async fn put_large_values(client: &Client, numbers: Range<usize>) -> Result<()> {
    let writes = numbers.map(|number| {
        let client = client.clone();
        async move { client.put(format!("large/{number}"), vec![7_u8; LARGE_VALUE_BYTES]).await }
    });
    stream::iter(writes).buffer_unordered(4).try_collect::<Vec<_>>().await?;
    Ok(())
}

/// The bytes of Raft messages and snapshots that all nodes but one have sent.
async fn bytes_sent_without(cluster: &ProcessCluster, away: usize) -> Result<f64> {
    let mut bytes = 0.0;
    for at in (0..cluster.nodes.len()).filter(|at| *at != away) {
        let address = &cluster.nodes[at].http;
        bytes += http::metric(address, "rangedb_raft_sent_bytes_total").await?;
        bytes += http::metric(address, "rangedb_snapshot_sent_bytes_total").await.unwrap_or(0.0);
    }
    Ok(bytes)
}

/// Writes a fiftieth of `values` while a follower is down, and changes the leader in between.
async fn check_absence_with_change_of_leader(values: usize) -> Result<()> {
    let topology = Topology { node_settings: SHORT_LOG_SETTINGS.to_owned(), ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    put_large_values(&client, 0..values).await?;
    ensure!(admin::verify_replicas(&client).await? == 3, "three replicas");
    let range = admin::ranges(&client).await?.remove(0);
    let mut followers = admin::nodes(&client).await?;
    followers.retain(|node| node.node_id != range.leader_node_id);
    let away = cluster.nodes.iter().position(|server| server.grpc == followers[0].address);
    let (away, successor) = (away.context("an unknown node")?, followers[1].node_id);

    cluster.nodes[away].kill()?;
    let (half, end) = (values + values / 100, values + values / 50);
    put_large_values(&client, values..half).await?;
    // Logs are truncated once per second.
    wait::let_run(STEADY_TIME).await;
    wait::until("the other follower leads", admin::VERIFY_LIMIT, async || {
        if admin::ranges(&client).await?[0].leader_node_id == successor {
            return Ok(());
        }
        let range_id = range.range_id;
        let request = TransferLeaderRequest { range_id, to_node_id: successor, dry_run: false };
        client.admin().transfer_leader(request).await?;
        anyhow::bail!("the transfer has only begun")
    })
    .await?;
    put_large_values(&client, half..end).await?;
    wait::let_run(STEADY_TIME).await;

    let before = bytes_sent_without(&cluster, away).await?;
    cluster.nodes[away].start()?;
    cluster.nodes[away].wait_until_ready().await?;
    ensure!(admin::verify_replicas(&client).await? == 3, "three replicas");
    let installed = http::metric(&cluster.nodes[away].http, INSTALLED).await.unwrap_or_default();
    ensure!(installed < 1.0, "{installed} snapshots were installed");
    let sent = bytes_sent_without(&cluster, away).await? - before;
    let data = (values * LARGE_VALUE_BYTES) as f64;
    ensure!((data / 50.0..=data / 10.0).contains(&sent), "{sent} bytes were sent, of {data}");
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_absence_costs_what_was_written_also_under_a_new_leader() -> Result<()> {
    for values in [1000, 3000] {
        check_absence_with_change_of_leader(values).await?;
    }
    Ok(())
}
