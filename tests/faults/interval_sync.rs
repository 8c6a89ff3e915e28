//! Nodes that sync on an interval, under kills and power cuts. See docs/internals/durability.md.
//!
//! A power cut undoes the unsynced writes of the Raft log and changes the boot id. The data store either keeps all of
//! its writes, and so is ahead of the log, or is put back to its state at the last clean stop.

use crate::recover::{Bank, LIMIT, account, has, node_ids, plan, put, read_bank, succeed, torn};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_client::proto::ClusterStatusRequest;
use rangedb_tests::child::Child;
use rangedb_tests::dev::{self, OWN_DISK};
use rangedb_tests::in_process::copy_folder;
use rangedb_tests::logs::{MAJORITY_LOST, UNDER_FAULTS};
use rangedb_tests::processes::{READY_LIMIT, STOP_LIMIT, ServerProcess};
use rangedb_tests::workload::Profile;
use rangedb_tests::{ProcessCluster, Topology, Workload, admin, http, rounds, seed, wait};
use std::path::Path;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);
const WARNING: &str = "writes are acknowledged before they are synced";
const NOTICED: &str = "the machine or its disk failed";
const RECOVERING: &str = "recovering ranges after a power failure";
const PUTS: usize = 200;
/// Longer than the silence after a start and two elections.
const ELECTIONS: Duration = Duration::from_secs(5);

/// Three nodes with boot ids of their own, and every range on all of them.
async fn start_cluster(has_faults: bool) -> Result<(ProcessCluster, Client)> {
    let node_settings = "sync = \"interval\"\nsync_interval = \"1s\"\n".to_owned();
    let topology = Topology { placement: 1, gateways: 1, node_settings, ..Topology::default() };
    let mut cluster = if has_faults {
        ProcessCluster::prepare_with_faults(&topology)?
    } else {
        ProcessCluster::prepare(&topology)?
    };
    for node in &mut cluster.nodes {
        let file = node.data_dir.with_extension("boot").display().to_string();
        node.environment.push(("RANGEDB_BOOT_ID_FILE".to_owned(), file));
        reboot(&node.data_dir)?;
    }
    let cluster = cluster.start_all().await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    Ok((cluster, client))
}

fn reboot(data_dir: &Path) -> Result<()> {
    Ok(std::fs::write(data_dir.with_extension("boot"), format!("{}\n", rand::random::<u64>()))?)
}

/// Stops the nodes, saves their data stores, and starts them with new boot ids, which they must not take for failures.
async fn save_data_stores(nodes: &mut [ServerProcess]) -> Result<()> {
    for stopped in futures::future::join_all(nodes.iter_mut().map(ServerProcess::stop)).await {
        stopped?;
    }
    for node in nodes.iter_mut() {
        copy_folder(&node.data_dir.join("engine"), &node.data_dir.with_extension("saved"))?;
        reboot(&node.data_dir)?;
    }
    let noticed = count_noticed(nodes)?;
    nodes.iter_mut().try_for_each(ServerProcess::start)?;
    for node in nodes.iter_mut() {
        node.wait_until_ready().await?;
    }
    ensure!(count_noticed(nodes)? == noticed, "a clean stop counts as a power failure");
    Ok(())
}

fn count_noticed(nodes: &[ServerProcess]) -> Result<usize> {
    nodes.iter().map(|node| Ok(std::fs::read_to_string(&node.log)?.matches(NOTICED).count())).sum()
}

/// Cuts the power, and puts back the data stores that were saved.
async fn cut_power(nodes: &mut [ServerProcess]) -> Result<()> {
    nodes.iter_mut().try_for_each(|node| node.child()?.signal("-PWR"))?;
    for node in nodes {
        node.wait_for_failure(STOP_LIMIT).await?;
        reboot(&node.data_dir)?;
        let (engine, saved) = (node.data_dir.join("engine"), node.data_dir.with_extension("saved"));
        if saved.exists() {
            std::fs::remove_dir_all(&engine)?;
            std::fs::rename(saved, engine)?;
        }
    }
    Ok(())
}

async fn syncs(node: &ServerProcess) -> Result<f64> {
    http::metric(&node.http, "rangedb_raft_log_write_seconds_count").await
}

/// Waits until each node has synced its log this often.
async fn wait_for_syncs(nodes: &[ServerProcess], count: f64) -> Result<()> {
    let before = futures::future::try_join_all(nodes.iter().map(syncs)).await?;
    wait::until("the logs are synced", LIMIT, async || {
        for (node, before) in nodes.iter().zip(&before) {
            ensure!(syncs(node).await? >= before + count, "{}", node.name());
        }
        Ok(())
    })
    .await
}

async fn power_failures(client: &Client) -> Result<Vec<String>> {
    Ok(client.admin().cluster_status(ClusterStatusRequest {}).await?.into_inner().power_failures)
}

async fn wait_for_report(client: &Client, text: &str) -> Result<()> {
    wait::until("the status reports it", LIMIT, async || {
        let reports = power_failures(client).await?;
        ensure!(reports.iter().any(|it| it.contains(text)), "{reports:?}");
        Ok(())
    })
    .await
}

async fn wait_until_rejoined(client: &Client) -> Result<()> {
    wait::until("no replica is rejoining", LIMIT, async || {
        let nodes = admin::nodes(client).await?;
        ensure!(nodes.iter().all(|node| node.rejoining_replicas == 0), "{nodes:?}");
        let reports = power_failures(client).await?;
        ensure!(!reports.iter().any(|it| it.starts_with("waiting")), "{reports:?}");
        Ok(())
    })
    .await
}

async fn range_ids(client: &Client) -> Result<Vec<u64>> {
    Ok(admin::ranges(client).await?.iter().map(|range| range.range_id).collect())
}

fn numbered(number: usize) -> String {
    format!("plain/{number:04}")
}

async fn put_numbered(client: &Client, numbers: std::ops::Range<usize>) -> Result<()> {
    for number in numbers {
        wait::until("a put succeeds", LIMIT, async || {
            Ok(client.put(numbered(number), "v").await?)
        })
        .await?;
    }
    Ok(())
}

/// The number of numbered keys, which must be the first ones.
async fn count_numbered(client: &Client) -> Result<usize> {
    use futures::TryStreamExt as _;
    let entries: Vec<_> = wait::until("the keys are read", LIMIT, async || {
        let query = rangedb_client::RangeQuery::prefix("plain/");
        Ok(client.range(query).await?.try_collect().await?)
    })
    .await?;
    for (number, entry) in entries.iter().enumerate() {
        ensure!(entry.key == numbered(number).as_bytes(), "{} is missing", numbered(number));
    }
    Ok(entries.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_puts_need_few_syncs_and_a_kill_of_all_nodes_loses_none() -> Result<()> {
    let (mut cluster, client) = start_cluster(false).await?;
    let began = Instant::now();
    let before = futures::future::try_join_all(cluster.nodes.iter().map(syncs)).await?;
    put_numbered(&client, 0..PUTS).await?;
    for (node, before) in cluster.nodes.iter().zip(before) {
        let count = syncs(node).await? - before;
        // An election or the end of a change of replicas may add some.
        let count_max = began.elapsed().div_duration_f64(INTERVAL) + 10.0;
        println!("{}: {count} syncs for {PUTS} puts in {:?}", node.name(), began.elapsed());
        ensure!(count <= count_max, "{count} syncs");
    }
    let workload = Workload::start(&cluster.endpoints(), Profile::new(seed())).await?;
    wait_for_syncs(&cluster.nodes, 1.0).await?;
    let (ranges, killed) = (range_ids(&client).await?, Instant::now());
    cluster.nodes.iter_mut().try_for_each(ServerProcess::kill)?;
    cluster.nodes.iter_mut().try_for_each(ServerProcess::start)?;
    cluster.wait_until_ready().await?;
    workload.wait_until_resumed(killed, LIMIT).await?;
    println!("{:?}", workload.stop().await?.verify(&client).await?);
    ensure!(count_numbered(&client).await? == PUTS);
    ensure!(range_ids(&client).await? == ranges && power_failures(&client).await?.is_empty());
    ensure!(std::fs::read_to_string(&cluster.nodes[0].log)?.contains(WARNING));
    ensure!(admin::nodes(&client).await?.iter().all(|node| node.sync_interval_ms == 1000));
    cluster.finish(&[UNDER_FAULTS, &[WARNING]].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_lost_acknowledged_writes_elects_no_leader_without_them() -> Result<()> {
    let (mut cluster, client) = start_cluster(true).await?;
    save_data_stores(&mut cluster.nodes).await?;
    put(&client, "first").await?;
    let ids = node_ids(&cluster, &client).await?;
    let leader = wait::until("the leader is known", LIMIT, async || {
        let leader = admin::ranges(&client).await?[0].leader_node_id;
        ids.iter().position(|id| *id == leader).context("no leader")
    })
    .await?;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let process = |at: usize| cluster.nodes[at].process();
    let links = |one, two| [(one, two), (two, one)];
    let (network, [led, lossy, lagging]) =
        (cluster.network()?, [leader, follower, other].map(process));
    let lag = network.cut([links(lagging, led), links(lagging, lossy)].concat());
    put_numbered(&client, 0..10).await?;
    let peers = [lossy, lagging, cluster.placement[0].process(), cluster.gateways[0].process()];
    let isolation = network.cut(peers.into_iter().flat_map(|peer| links(led, peer)));
    cut_power(&mut cluster.nodes[follower..=follower]).await?;
    drop(lag);

    // What the last process has left counts, whatever the settings are now.
    cluster.nodes[follower].arguments.extend(["--sync".to_owned(), "always".to_owned()]);
    cluster.nodes[follower].start()?;
    wait_for_report(&client, &format!("wait for node {}", ids[leader])).await?;
    wait::let_run(ELECTIONS).await;
    for at in [follower, other] {
        let leaders = http::metric(&cluster.nodes[at].http, "rangedb_node_leaders").await?;
        ensure!(leaders == 0.0, "{} leads", cluster.nodes[at].name());
    }
    drop(isolation);
    ensure!(count_numbered(&client).await? == 10);
    wait_until_rejoined(&client).await?;
    ensure!(admin::verify_replicas(&client).await? == 3, "three replicas");
    ensure!(power_failures(&client).await?.is_empty(), "nothing is recovered");
    cluster.nodes[leader].kill()?;
    put(&client, "the follower votes again").await?;
    cluster.finish(&[UNDER_FAULTS, MAJORITY_LOST, &[WARNING, NOTICED]].concat()).await
}

/// Cuts the power of all nodes amid transfers within a range and between ranges. Returns the notes of synced ones.
async fn cut_power_of_bank(cluster: &mut ProcessCluster, client: &Client) -> Result<Vec<String>> {
    let mut bank = Bank::start(client);
    bank.wait_for_transfers(30).await?;
    let older = bank.notes.lock().iter().map(|(note, _)| note.clone()).collect();
    wait_for_syncs(&cluster.nodes, 2.0).await?;
    cut_power(&mut cluster.nodes).await?;
    bank.tasks.shutdown().await;
    Ok(older)
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_power_cut_of_all_nodes_the_cluster_recovers_and_reports_it() -> Result<()> {
    for round in 0..rounds(1) {
        recover_bank(3 - round % 4).await.with_context(|| format!("round {round}"))?;
    }
    Ok(())
}

/// The data stores of this many nodes are put back.
async fn recover_bank(put_back: usize) -> Result<()> {
    let (mut cluster, client) = start_cluster(true).await?;
    admin::split_at(&client, account(20).as_bytes()).await?;
    save_data_stores(&mut cluster.nodes[..put_back]).await?;
    let ranges = range_ids(&client).await?;
    let older = cut_power_of_bank(&mut cluster, &client).await?;
    cluster.nodes.iter_mut().try_for_each(ServerProcess::start)?;
    put(&client, "after").await?;
    let bank = read_bank(&client).await?;
    ensure!(torn(&bank).is_empty(), "{:?}", torn(&bank));
    ensure!(older.iter().all(|note| bank.contains_key(note)), "an older write is lost");
    wait_until_rejoined(&client).await?;
    cluster.wait_until_replicated().await?;
    ensure!(range_ids(&client).await?.iter().all(|id| !ranges.contains(id)), "new ranges");
    ensure!(admin::verify_replicas(&client).await? >= 3, "three replicas");
    let status = succeed(&cluster, "cluster status").await?;
    ensure!(status.contains("POWER FAILURES\npossible loss: nodes 1, 2, 3 lost power"), "{status}");
    ensure!(
        http::metric(&cluster.placement[0].http, "rangedb_placement_possible_loss").await? > 0.0
    );
    cluster.finish(&[UNDER_FAULTS, MAJORITY_LOST, &[WARNING, NOTICED, RECOVERING]].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_node_missing_after_a_power_cut_the_ranges_wait_for_admin_recover() -> Result<()> {
    let (mut cluster, client) = start_cluster(true).await?;
    let ids = node_ids(&cluster, &client).await?;
    save_data_stores(&mut cluster.nodes[..1]).await?;
    put_numbered(&client, 0..PUTS).await?;
    // The first sync may have begun before the last put.
    let workload = Workload::start(&cluster.endpoints(), Profile::new(seed())).await?;
    wait_for_syncs(&cluster.nodes, 2.0).await?;
    drop(workload.stop().await?);
    put_numbered(&client, PUTS..2 * PUTS).await?;
    cut_power(&mut cluster.nodes).await?;
    cluster.nodes[..2].iter_mut().try_for_each(ServerProcess::start)?;
    wait_for_report(&client, &format!("wait for node {}", ids[2])).await?;
    plan(&cluster, &ids[2..]).await?;
    succeed(&cluster, "recover apply --yes").await?;
    let count = count_numbered(&client).await?;
    println!("{count} of {} puts are left", 2 * PUTS);
    ensure!(count >= PUTS, "synced puts are lost");
    wait_until_rejoined(&client).await?;
    cluster.finish(&[UNDER_FAULTS, MAJORITY_LOST, &[WARNING, NOTICED]].concat()).await
}

async fn start_dev(folder: &Path) -> Result<(Child, Client)> {
    let boot_id = folder.with_extension("boot").display().to_string();
    let environment = [OWN_DISK, ("RANGEDB_STORAGE_NODE__BOOT_ID_FILE", boot_id.as_str())];
    let (child, grpc) =
        dev::start("rangedb-cli", folder, &["--sync", "interval"], &environment).await?;
    wait::until("dev warns", READY_LIMIT, async || {
        let printed = std::fs::read_to_string(folder.with_extension("log"))?;
        ensure!(printed.contains(WARNING), "{printed}");
        Ok(())
    })
    .await?;
    Ok((child, Client::connect([grpc]).await?))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_serves_again_after_a_power_cut() -> Result<()> {
    let parent = tempfile::tempdir()?;
    let folder = parent.path().join("dev");
    reboot(&folder)?;
    let (mut dev, client) = start_dev(&folder).await?;
    put(&client, "before").await?;
    dev.kill()?;
    reboot(&folder)?;
    let (mut dev, client) = start_dev(&folder).await?;
    ensure!(has(&client, "before").await?, "the files have lost nothing");
    put(&client, "after").await?;
    wait_for_report(&client, "possible loss: node 1 lost power").await?;
    wait_until_rejoined(&client).await?;
    ensure!(dev.terminate(STOP_LIMIT).await?.success());
    Ok(())
}
