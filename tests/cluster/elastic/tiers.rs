//! Ranges move between hot and cold nodes (`docs/internals/cold-data.md`).

use super::nodes::node_id;
use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_client::Client;
use rangedb_client::proto::{DrainNodeRequest, ReplicaStatus};
use rangedb_tests::logs::{PEER_LOST, UNDER_FAULTS};
use rangedb_tests::workload::Profile;
use rangedb_tests::{ProcessCluster, ServerProcess, Topology, Workload, admin, child, seed, wait};
use std::path::Path;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

const LIMIT: Duration = Duration::from_secs(180);
const COLD_AFTER: Duration = Duration::from_secs(30);
/// The prefix of the keys of `Workload`.
const WORKLOAD: &str = "workload/";
const HOT: [&str; 3] = ["hot"; 3];
const COLD: [&str; 3] = ["cold"; 3];

/// So many nodes of each tier, the hot ones first.
async fn start(placement: usize, nodes: usize) -> Result<(ProcessCluster, Client)> {
    let topology = Topology { placement, nodes: 2 * nodes, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::prepare(&topology)?;
    for node in &mut cluster.nodes[nodes..] {
        node.arguments.extend(["--tier", "cold"].map(str::to_owned));
    }
    let cluster = cluster.start_all().await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    admin::set_config(&client, "replication_factor", &nodes.to_string()).await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    wait_for_tiers(&client, "", &HOT[..nodes]).await?;
    Ok((cluster, client))
}

async fn run_cli(endpoint: &str, command: &str) -> Result<child::Output> {
    let command = format!("--endpoints {endpoint} {command}");
    let arguments: Vec<_> = command.split(' ').map(str::to_owned).collect();
    child::run("rangedb-cli", &arguments, LIMIT).await
}

async fn cli(cluster: &ProcessCluster, command: &str) -> Result<String> {
    let output = run_cli(&cluster.gateways[0].grpc, command).await?;
    ensure!(output.code == Some(0), "{output:?}");
    Ok(output.stdout)
}

/// Waits until the range that begins with a key has only voters, on nodes that are up and have these tiers.
async fn wait_for_tiers(client: &Client, start: &str, tiers: &[&str]) -> Result<()> {
    wait::until(&format!("the range at `{start}` is on {tiers:?}"), LIMIT, async || {
        let (ranges, nodes) = (admin::ranges(client).await?, admin::nodes(client).await?);
        let range = ranges.iter().find(|range| range.start == start).context("no such range")?;
        let tier = |replica: &ReplicaStatus| {
            let node = nodes.iter().find(|node| node.node_id == replica.node_id);
            let is_live = node.filter(|node| node.state == "up" && replica.role == "voter");
            is_live.map_or("other", |node| node.tier.as_str())
        };
        let mut found: Vec<_> = range.replicas.iter().map(tier).collect();
        found.sort_unstable();
        ensure!(found == tiers && range.leader_node_id != 0, "{found:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tier_is_set_beside_the_other_rules_and_moves_only_its_prefix() -> Result<()> {
    let (cluster, client) = start(1, 1).await?;
    client.put("old/a", "1").await?;
    cli(&cluster, "admin keyspaces set old/ --ttl-default 1h").await?;
    let shown = cli(&cluster, "admin keyspaces set old/ --tier cold").await?;
    ensure!(shown.contains("1h") && shown.contains("cold"), "{shown}");
    let nested = run_cli(&cluster.gateways[0].grpc, "admin keyspaces set old/x --tier hot").await?;
    ensure!(nested.code != Some(0) && nested.stderr.contains("`old/`"), "{nested:?}");
    wait_for_tiers(&client, "old/", &["cold"]).await?;
    wait_for_tiers(&client, "old0", &["hot"]).await?;
    ensure!(cli(&cluster, "get old/a").await?.trim() == "1");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pinned_prefix_moves_to_cold_nodes_and_back_under_load_and_is_smaller_there() -> Result<()>
{
    let (mut cluster, client) = start(1, 3).await?;
    write_archive(&client).await?;
    let profile = Profile { writers: 2, readers: 1, ..Profile::new(seed()) };
    let workload = Workload::start(&cluster.endpoints(), profile).await?;
    for prefix in ["archive/", WORKLOAD] {
        cli(&cluster, &format!("admin keyspaces set {prefix} --tier cold")).await?;
    }
    wait_for_tiers(&client, "archive/", &COLD).await?;
    wait_for_tiers(&client, WORKLOAD, &COLD).await?;
    let cold_bytes = largest_table_file_bytes(&cluster.nodes[3])?;

    // A new hot node has no remains of the earlier replica in its files.
    cluster.add_node()?.start()?;
    cluster.wait_until_ready().await?;
    let node_id = node_id(&client, &cluster.nodes[0].grpc).await?;
    client.admin().drain_node(DrainNodeRequest { node_id, dry_run: false }).await?;
    cli(&cluster, "admin keyspaces set archive/ --tier hot").await?;
    cli(&cluster, &format!("admin keyspaces set {WORKLOAD} --tier auto")).await?;
    wait_for_tiers(&client, "archive/", &HOT).await?;
    wait_for_tiers(&client, WORKLOAD, &HOT).await?;
    let hot_bytes = largest_table_file_bytes(&cluster.nodes[6])?;
    println!("the archive takes {hot_bytes} bytes on a hot node, and {cold_bytes} on a cold one");
    ensure!(cold_bytes > hot_bytes / 2 && cold_bytes < hot_bytes / 20 * 19);

    let (reads, reads_refused) = workload.reads();
    let summary = workload.stop().await?.verify(&client).await?;
    println!("{summary:?}, {reads} reads");
    ensure!(reads > 0 && reads_refused == 0, "{reads_refused} reads failed");
    ensure!(summary.refused == 0 && summary.answered == summary.acknowledged, "{summary:?}");
    admin::verify_replicas(&client).await?;
    cluster.finish(&[]).await
}

/// 8 MiB of orders as JSON, with recurring words.
async fn write_archive(client: &Client) -> Result<()> {
    let mut random = StdRng::seed_from_u64(1);
    let words: Vec<String> = (0..500)
        .map(|_| (0..random.random_range(4..12)).map(|_| random.random_range('a'..='z')).collect())
        .collect();
    let mut order = || {
        let mut text = String::new();
        while text.len() < 4_096 {
            let [name, city] = [(); 2].map(|()| &words[random.random_range(0..words.len())]);
            let (count, cents) = (random.random_range(1..9), random.random_range(100..9_999));
            text +=
                &format!(r#"{{"item":"{name}","city":"{city}","count":{count},"cents":{cents}}},"#);
        }
        text
    };
    let orders: Vec<_> =
        (0..2_048).map(|number| (format!("archive/{number:05}"), order())).collect();
    let puts = stream::iter(orders).map(|(key, value)| client.put(key, value));
    puts.buffer_unordered(32).try_collect::<Vec<_>>().await?;
    Ok(())
}

/// The file with the values of the archive, on a node that has received it by a snapshot.
fn largest_table_file_bytes(node: &ServerProcess) -> Result<u64> {
    let files = std::fs::read_dir(node.data_dir.join("engine"))?.flatten();
    let tables = files.filter(|file| file.path().extension().is_some_and(|it| it == "sst"));
    tables.filter_map(|file| Some(file.metadata().ok()?.len())).max().context("no table file")
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_ranges_become_cold_during_backups_return_when_used_and_then_stay() -> Result<()> {
    let (mut cluster, client) = start(3, 3).await?;
    for prefix in ["a/", "b/", "c/"] {
        client.put(format!("{prefix}0"), "value").await?;
        admin::split_at(&client, prefix.as_bytes()).await?;
    }
    let _light_use = read(&client, "c/", 1);
    admin::set_config(&client, "cold_after", &format!("{}s", COLD_AFTER.as_secs())).await?;
    let mut backups = 0;
    let cooling = async {
        wait_for_tiers(&client, "", &COLD).await?;
        wait_for_tiers(&client, "a/", &COLD).await?;
        wait_for_tiers(&client, "b/", &COLD).await
    };
    let folder = cluster.folder().join("backups");
    tokio::select! {
        cooled = cooling => cooled?,
        failed = back_up(&cluster, &folder, &mut backups) => failed?,
    }
    ensure!(backups >= 3, "only {backups} backups were made");
    wait_for_tiers(&client, "c/", &HOT).await?;

    let heavy_use = read(&client, "b/", 200);
    wait_for_tiers(&client, "b/", &HOT).await?;
    let _light_use = read(&client, "b/", 1);
    drop(heavy_use);

    let replicas = async || -> Result<Vec<_>> {
        let ranges = admin::ranges(&client).await?;
        Ok(ranges.into_iter().map(|it| (it.range_id, it.conf_version, it.replicas)).collect())
    };
    let (before, leader) = (replicas().await?, admin::placement_leader(&client).await?);
    cluster.placement.iter_mut().find(|it| it.grpc == leader).context("no leader")?.kill()?;
    wait::let_run(COLD_AFTER + Duration::from_secs(15)).await;
    ensure!(admin::placement_leader(&client).await? != leader);
    let after = replicas().await?;
    ensure!(before == after, "replicas have moved: {before:?}, {after:?}");
    wait_for_tiers(&client, "a/", &COLD).await?;
    cluster.finish(UNDER_FAULTS).await
}

/// Reads so many keys many times a second, until the result is dropped.
fn read(client: &Client, prefix: &'static str, keys: usize) -> AbortOnDropHandle<()> {
    let client = client.clone();
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            // Placement's election may make a call fail.
            let _failed = client.batch_get((0..keys).map(|at| format!("{prefix}{at}"))).await;
            wait::pause().await;
        }
    }))
}

/// Makes one full backup after the other. Returns only an error.
async fn back_up(cluster: &ProcessCluster, folder: &Path, count: &mut usize) -> Result<()> {
    std::fs::create_dir(folder)?;
    loop {
        cli(cluster, &format!("admin backup create {} --wait", folder.display())).await?;
        *count += 1;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ranges_of_a_dead_cold_node_regain_their_replicas_on_hot_nodes() -> Result<()> {
    let (mut cluster, client) = start(1, 3).await?;
    client.put("old/a", "1").await?;
    cli(&cluster, "admin keyspaces set old/ --tier cold").await?;
    wait_for_tiers(&client, "old/", &COLD).await?;
    admin::set_config(&client, "node_dead_after", "6s").await?;

    cluster.nodes[5].kill()?;
    wait_for_tiers(&client, "old/", &["cold", "cold", "hot"]).await?;
    wait::until("the status says why a replica is on a hot node", LIMIT, async || {
        let status = cli(&cluster, "admin cluster status").await?;
        let blocked = status.split_once("BLOCKED CHANGES").unwrap_or_default().1;
        ensure!(blocked.contains("outside the cold tier: no further cold node"), "{status}");
        Ok(())
    })
    .await?;
    admin::verify_replicas(&client).await?;

    cluster.nodes[5].start()?;
    wait_for_tiers(&client, "old/", &COLD).await?;
    ensure!(cli(&cluster, "get old/a").await?.trim() == "1");
    cluster.finish(PEER_LOST).await
}
