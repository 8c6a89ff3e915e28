//! Copies of the data folder of a storage node or a placement member, and folders that are put back from a snapshot.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_tests::child::Child;
use rangedb_tests::dev::{self, OWN_DISK};
use rangedb_tests::in_process::copy_folder;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::processes::{Kind, STOP_LIMIT};
use rangedb_tests::workload::Profile;
use rangedb_tests::{
    ProcessCluster, ServerProcess, Topology, Workload, admin, full, rounds, seed, wait,
};
use std::path::Path;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);
/// A part of the line with which a refused process ends.
const REFUSAL: &str = "the data folder of this process at";
/// The positions of the third process of a kind and of its twin, which take turns as the original.
const TWINS: [usize; 2] = [2, 3];

#[derive(Clone, Copy, Debug)]
enum Order {
    OriginalFirst,
    CopyFirst,
    CopiedWhileRunning,
    AtOnce,
}

const ORDERS: [Order; 4] =
    [Order::OriginalFirst, Order::CopyFirst, Order::CopiedWhileRunning, Order::AtOnce];

#[tokio::test(flavor = "multi_thread")]
async fn a_copied_folder_of_a_node_loses_no_acknowledged_write() -> Result<()> {
    let topology = Topology { placement: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    cluster.add_node()?;
    copy_and_kill(cluster, Kind::Node, rounds(2)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copied_folder_of_a_placement_member_loses_no_acknowledged_write() -> Result<()> {
    let topology = Topology { nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    set_flag(cluster.add_placement()?, "--id", "3")?;
    let peers = peers_with(&cluster.placement, TWINS[1]);
    set_flag(&mut cluster.placement[TWINS[1]], "--peers", &peers)?;
    copy_and_kill(cluster, Kind::Placement, rounds(2)).await
}

/// Each round copies the folder, starts both, and kills the other two processes in turn. Then it kills the process that
/// has won, and starts the one that has lost.
async fn copy_and_kill(mut cluster: ProcessCluster, kind: Kind, rounds: usize) -> Result<()> {
    let workload = Workload::start(&cluster.endpoints(), Profile::new(seed())).await?;
    let servers = if kind == Kind::Node { &mut cluster.nodes } else { &mut cluster.placement };
    let mut winner = TWINS[0];
    for (round, order) in ORDERS.into_iter().cycle().take(rounds).enumerate() {
        winner = start_both(servers, winner, order).await.with_context(|| format!("{order:?}"))?;
        eprintln!("round {round}, {order:?}: {} goes on", servers[winner].name());
        if !full() && round + 1 < rounds {
            continue;
        }
        for other in &mut servers[..2] {
            workload.wait_until_resumed(Instant::now(), LIMIT).await?;
            other.kill()?;
            start(other).await?;
        }
        wait_for_a_counter_to_spread(&servers[winner]).await?;
        servers[winner].kill()?;
        servers[twin_of(winner)].start()?;
        let address = servers[winner].grpc.clone();
        expect_refusal(&mut servers[twin_of(winner)], &address).await?;
        start(&mut servers[winner]).await?;
        workload.wait_until_resumed(Instant::now(), LIMIT).await?;
    }
    let address = servers[winner].grpc.clone();
    let client = cluster.client().await?;
    println!("{:?}", workload.stop().await?.verify(&client).await?);
    let nodes = admin::nodes(&client).await?;
    ensure!(kind != Kind::Node || nodes.iter().any(|node| node.address == address), "{nodes:?}");
    ensure!(admin::verify_replicas(&client).await? == nodes.len(), "a replica on each node");
    cluster.finish(&[UNDER_FAULTS, &[REFUSAL]].concat()).await
}

/// Copies the folder of a running process to its twin, and starts both. Returns the one that goes on.
async fn start_both(servers: &mut [ServerProcess], original: usize, order: Order) -> Result<usize> {
    let copy = twin_of(original);
    let (from, to) = (servers[original].data_dir.clone(), servers[copy].data_dir.clone());
    if matches!(order, Order::CopiedWhileRunning) {
        // As a snapshot of the disk.
        servers[original].child()?.signal("-STOP")?;
        replace_folder(&from, &to)?;
        servers[original].child()?.signal("-CONT")?;
    } else {
        servers[original].stop().await?;
        replace_folder(&from, &to)?;
    }
    let winner = match order {
        Order::OriginalFirst | Order::CopyFirst => {
            let first = if matches!(order, Order::CopyFirst) { copy } else { original };
            servers[first].start()?;
            wait_until_serving(servers, first, original).await?;
            servers[twin_of(first)].start()?;
            first
        }
        Order::CopiedWhileRunning => servers[copy].start().map(|()| original)?,
        Order::AtOnce => {
            servers[copy].start()?;
            servers[original].start()?;
            let ended = wait::until("one of the two ends", LIMIT, async || {
                let has_ended = |index: &usize| {
                    servers[*index].child().and_then(|child| child.is_running()).is_err()
                };
                TWINS.into_iter().find(has_ended).context("both run")
            });
            let winner = twin_of(ended.await?);
            wait_until_serving(servers, winner, original).await?;
            winner
        }
    };
    let address = servers[winner].grpc.clone();
    expect_refusal(&mut servers[twin_of(winner)], &address).await?;
    servers[winner].wait_until_ready().await?;
    Ok(winner)
}

/// A placement member that has moved serves once the others have its address in `--peers`.
async fn wait_until_serving(
    servers: &mut [ServerProcess],
    now: usize,
    before: usize,
) -> Result<()> {
    if now != before && servers[now].kind == Kind::Placement {
        let peers = peers_with(servers, now);
        for other in &mut servers[..2] {
            other.kill()?;
            set_flag(other, "--peers", &peers)?;
            other.start()?;
        }
        for other in &mut servers[..2] {
            other.wait_until_ready().await?;
        }
    }
    servers[now].wait_until_ready().await
}

/// The snapshots are put back at the same addresses. Placement has no quorum, so two nodes are the only peers.
#[tokio::test(flavor = "multi_thread")]
async fn folders_from_old_snapshots_are_refused_after_a_restart_of_the_whole_cluster() -> Result<()>
{
    let topology = Topology { gateways: 1, secure: true, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    let saved = tempfile::tempdir()?;
    let saved_as = |server: &ServerProcess, age: &str| saved.path().join(server.name()).join(age);
    for server in [&mut cluster.nodes[2], &mut cluster.placement[2]] {
        server.stop().await?;
        replace_folder(&server.data_dir, &saved_as(server, "old"))?;
        start(server).await?;
    }
    let version = wait::until("a write", LIMIT, async || Ok(client.put("k", "v").await?)).await?;
    for node in &cluster.nodes {
        wait_for_a_counter_to_spread(node).await?;
    }
    for server in cluster.placement.iter_mut().chain(&mut cluster.nodes) {
        server.kill()?;
    }
    for server in [&mut cluster.nodes[2], &mut cluster.placement[2]] {
        replace_folder(&server.data_dir, &saved_as(server, "new"))?;
        replace_folder(&saved_as(server, "old"), &server.data_dir)?;
    }
    cluster.nodes.iter_mut().rev().try_for_each(ServerProcess::start)?;
    let address = cluster.nodes[2].grpc.clone();
    expect_refusal(&mut cluster.nodes[2], &address).await?;
    cluster.placement[2].start()?;
    let address = cluster.placement[2].grpc.clone();
    expect_refusal(&mut cluster.placement[2], &address).await?;
    for server in [&mut cluster.nodes[2], &mut cluster.placement[2]] {
        replace_folder(&saved_as(server, "new"), &server.data_dir)?;
        server.start()?;
    }
    cluster.placement[..2].iter_mut().try_for_each(ServerProcess::start)?;
    cluster.wait_until_ready().await?;
    ensure!(client.get("k").await?.is_some_and(|found| found.version == version));
    ensure!(admin::verify_replicas(&client).await? == 3, "three replicas");
    cluster.finish(&[UNDER_FAULTS, &[REFUSAL]].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copied_dev_folder_is_a_database_of_its_own() -> Result<()> {
    let parent = tempfile::tempdir()?;
    let folders = ["original", "copy"].map(|name| parent.path().join(name));
    let (mut first, client) = start_dev(&folders[0]).await?;
    admin::wait_until_replicated(&client, 3).await?;
    client.put("owner", "both").await?;
    ensure!(first.terminate(STOP_LIMIT).await?.success());
    copy_folder(&folders[0], &folders[1])?;
    let running = [start_dev(&folders[0]).await?, start_dev(&folders[1]).await?];
    for (number, (_, client)) in running.iter().enumerate() {
        ensure!(client.get("owner").await?.is_some_and(|found| &found.value[..] == b"both"));
        client.put("owner", number.to_string()).await?;
    }
    for (number, (_, client)) in running.iter().enumerate() {
        let found = client.get("owner").await?.context("it was acknowledged")?;
        ensure!(found.value == number.to_string().as_bytes(), "{found:?}");
        ensure!(admin::verify_replicas(client).await? == 3, "three replicas");
    }
    Ok(())
}

async fn start_dev(folder: &Path) -> Result<(Child, Client)> {
    let (child, grpc) = dev::start("rangedb-cli", folder, &["--nodes", "3"], &[OWN_DISK]).await?;
    Ok((child, Client::connect([grpc]).await?))
}

const fn twin_of(index: usize) -> usize {
    TWINS[0] + TWINS[1] - index
}

/// The value of `--peers` with this process as the third member.
fn peers_with(members: &[ServerProcess], third: usize) -> String {
    format!("1={},2={},3={}", members[0].grpc, members[1].grpc, members[third].grpc)
}

fn set_flag(server: &mut ServerProcess, flag: &str, value: &str) -> Result<()> {
    let at = server.arguments.iter().position(|argument| argument == flag).context("it has one")?;
    value.clone_into(&mut server.arguments[at + 1]);
    Ok(())
}

fn replace_folder(from: &Path, to: &Path) -> Result<()> {
    if to.exists() {
        std::fs::remove_dir_all(to)?;
    }
    copy_folder(from, to)
}

async fn start(server: &mut ServerProcess) -> Result<()> {
    server.start()?;
    server.wait_until_ready().await
}

/// The process ends with a line that names its own address and the other one.
async fn expect_refusal(server: &mut ServerProcess, other: &str) -> Result<()> {
    server.wait_for_failure(LIMIT).await?;
    let log = std::fs::read_to_string(&server.log)?;
    let line = log.lines().rfind(|line| line.starts_with(server.kind.program()));
    let line = line.context("no line says why it has ended")?;
    eprintln!("{line}");
    ensure!([REFUSAL, &server.grpc, other].iter().all(|part| line.contains(part)), "{line}");
    Ok(())
}

/// Waits until the process has raised its counter twice, and so has called its peers in between.
async fn wait_for_a_counter_to_spread(server: &ServerProcess) -> Result<()> {
    // Only a step of the counter changes this file.
    let counter = || anyhow::Ok(std::fs::read(server.data_dir.join("INCARNATIONS.counters"))?);
    for _ in 0..2 {
        let before = wait::until("the counter is stored", LIMIT, async || counter()).await?;
        wait::until("the counter grows", LIMIT, async || {
            ensure!(counter()? != before, "not yet");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
