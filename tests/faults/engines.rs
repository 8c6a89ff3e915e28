//! The B+tree engine and the memory engine in clusters (`docs/operate/storage.md`). The other suites run with them
//! under `RANGEDB_TEST_ENGINE`.

use crate::damage_cluster::{DamageCluster, LIMIT, files};
use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use rangedb_client::proto::DrainNodeRequest;
use rangedb_client::{Client, Consistency, Error};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::small_disk::SmallDisk;
use rangedb_tests::workload::Profile;
use rangedb_tests::{
    ProcessCluster, ServerProcess, Topology, Workload, admin, child, seed, usage, wait,
};
use std::path::{Path, PathBuf};
use std::time::Instant;

const MIB: u64 = 1 << 20;
/// A block of 32 KiB holds such a value.
const VALUE_BYTES: usize = 30 << 10;
const PUTS_AT_ONCE: usize = 16;
/// Logs that fit a small disk.
const SMALL_LOGS: &str = r#"
raft_retain = "1MiB"
[raft_log]
file_bytes = "1MiB"
purge_threshold = "4MiB"
"#;

fn use_engine(node: &mut ServerProcess, engine: &str) {
    node.arguments.extend(["--engine".to_owned(), engine.to_owned()]);
}

/// A cluster with a node for each of these engines, which is not started yet.
fn prepare(engines: &[&str], node_settings: &str) -> Result<ProcessCluster> {
    let (nodes, node_settings) = (engines.len(), node_settings.to_owned());
    let topology = Topology { placement: 1, nodes, gateways: 1, node_settings, secure: false };
    let mut cluster = ProcessCluster::prepare(&topology)?;
    cluster.nodes.iter_mut().zip(engines).for_each(|(node, engine)| use_engine(node, engine));
    Ok(cluster)
}

async fn cli(cluster: &ProcessCluster, command: &str) -> Result<String> {
    let line = format!("--endpoints {} --timeout 80s {command}", cluster.endpoints().join(","));
    let arguments: Vec<_> = line.split(' ').map(str::to_owned).collect();
    let output = child::run("rangedb-cli", &arguments, LIMIT).await?;
    ensure!(output.code == Some(0), "{command}: {output:?}");
    Ok(output.stdout)
}

async fn wait_for_writes(workload: &Workload, count: usize) -> Result<()> {
    let wanted = workload.acknowledged() + count;
    wait::until("enough was written", LIMIT, async || {
        ensure!(workload.acknowledged() >= wanted, "{} writes", workload.acknowledged());
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_of_all_three_engines_are_equal_after_splits_merges_and_moves() -> Result<()> {
    let mut cluster = prepare(&["btree", "memory", "rocksdb"], "")?.start_all().await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    let profile = Profile { keys_per_writer: 200, value_bytes: 3_000, ..Profile::new(seed()) };
    let workload = Workload::start(&cluster.endpoints(), profile).await?;
    for key in ["workload/40", "workload/80", "workload/c0"] {
        wait_for_writes(&workload, 100).await?;
        admin::split_at(&client, key.as_bytes()).await?;
    }
    // Each engine receives snapshots, and removes its replicas.
    for (old, engine) in ["btree", "memory", "rocksdb"].into_iter().enumerate() {
        let new = cluster.add_node()?;
        use_engine(new, engine);
        new.start()?;
        new.wait_until_ready().await?;
        let nodes = admin::nodes(&client).await?;
        let listed = nodes.iter().find(|node| node.address == cluster.nodes[old].grpc);
        let node_id = listed.context("the node is listed")?.node_id;
        client.admin().drain_node(DrainNodeRequest { node_id, dry_run: false }).await?;
        wait::until("the node is drained", LIMIT, async || {
            let nodes = admin::nodes(&client).await?;
            ensure!(nodes.iter().any(|it| it.node_id == node_id && it.state == "drained"));
            Ok(())
        })
        .await?;
    }
    let first = admin::ranges(&client).await?.first().context("a range")?.range_id;
    cli(&cluster, &format!("admin ranges merge {first} --wait")).await?;
    wait_for_writes(&workload, 100).await?;
    workload.stop().await?.verify(&client).await?;
    cluster.wait_until_replicated().await?;
    println!("{}", cli(&cluster, "admin ranges verify --all").await?);
    ensure!(admin::verify_replicas(&client).await? >= 9, "three ranges with three replicas");
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_all_memory_nodes_at_once_loses_no_acknowledged_write() -> Result<()> {
    let mut cluster = prepare(&["memory"; 3], "raft_retain_entries = 10")?.start_all().await?;
    cluster.wait_until_replicated().await?;
    let profile = Profile { keys_per_writer: 1_000, ..Profile::new(seed()) };
    let workload = Workload::start(&cluster.endpoints(), profile).await?;
    for _ in 0..rangedb_tests::rounds(1) {
        // Some writes are then only in the file, and the newest ones only in the Raft log.
        let file = cluster.nodes[0].data_dir.join("engine/pages");
        wait_for_writes(&workload, 200).await?;
        let written = file.metadata()?.modified()?;
        wait::until("the engine has made a durable commit", LIMIT, async || {
            ensure!(file.metadata()?.modified()? > written);
            Ok(())
        })
        .await?;
        wait_for_writes(&workload, 200).await?;
        cluster.nodes.iter_mut().try_for_each(ServerProcess::kill)?;
        cluster.nodes.iter_mut().try_for_each(ServerProcess::start)?;
        cluster.wait_until_ready().await?;
        workload.wait_until_resumed(Instant::now(), LIMIT).await?;
    }
    let client = cluster.client().await?;
    println!("{:?}", workload.stop().await?.verify(&client).await?);
    ensure!(admin::verify_replicas(&client).await? >= 3, "three replicas");
    cluster.finish(PEER_LOST).await
}

/// Writes until new data is refused; returns the bytes that were acknowledged.
async fn fill(client: &Client, bytes_max: u64) -> Result<u64> {
    let mut bytes = 0;
    for round in 0.. {
        let put = |at| client.put(format!("filled/{round:05}/{at}"), vec![7_u8; VALUE_BYTES]);
        for put in join_all((0..PUTS_AT_ONCE).map(put)).await {
            match put {
                Ok(_) => bytes += VALUE_BYTES as u64,
                Err(Error::StorageFull { .. }) => return Ok(bytes),
                Err(error) => bail!("after {bytes} bytes: {error}"),
            }
        }
        ensure!(bytes < bytes_max, "{bytes} bytes were accepted");
    }
    bail!("the rounds do not end")
}

/// Fills the only node, empties it, and fills it again.
async fn fill_and_empty(cluster: &mut ProcessCluster, size_bytes: u64) -> Result<()> {
    let client = cluster.client().await?.with_timeout(LIMIT);
    client.put("kept", "value").await?;
    for round in 0..rangedb_tests::rounds(2) {
        let bytes = fill(&client, size_bytes).await?;
        println!("round {round}: full after {} MiB", bytes / MIB);
        ensure!(bytes > size_bytes / 5, "round {round}: only {bytes} bytes were accepted");
        ensure!(
            client.get("kept").await?.is_some() && client.get("filled/00000/0").await?.is_some()
        );
        client.delete_range("filled/", "filled0").await?;
        cli(cluster, "admin reclaim filled/ --yes").await?;
        wait::until("the node has space again", LIMIT, async || {
            let node = admin::nodes(&client).await?.remove(0);
            ensure!(node.disk == "normal" && node.used_bytes < size_bytes / 3, "{node:?}");
            Ok(client.put("after", vec![7_u8; VALUE_BYTES]).await?)
        })
        .await?;
    }
    cluster.nodes[0].child()?.is_running()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_memory_node_refuses_puts_below_its_limit_and_accepts_them_after_deletions()
-> Result<()> {
    const MEMORY_LIMIT: u64 = 256 * MIB;
    let settings = format!("memory_limit = {MEMORY_LIMIT}\n{SMALL_LOGS}");
    let mut cluster = prepare(&["memory"], &settings)?.start_all().await?;
    fill_and_empty(&mut cluster, MEMORY_LIMIT / 2).await?;
    let peak = usage::peak_resident_bytes(cluster.nodes[0].child()?.id())?;
    println!("{} MiB at most", peak / MIB);
    ensure!(peak < MEMORY_LIMIT, "the node had {} MiB", peak / MIB);
    cluster.finish(&["the disk is filling up"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_btree_node_with_a_full_disk_accepts_puts_again_after_deletions() -> Result<()> {
    const DISK_BYTES: u64 = 192 * MIB;
    let cluster = prepare(&["btree"], SMALL_LOGS)?;
    let mounted = SmallDisk::mount_all([cluster.nodes[0].data_dir.as_path()], DISK_BYTES)?;
    let Some(disks) = mounted else { return cluster.finish(&[]).await };
    let mut cluster = cluster.start_all().await?;
    fill_and_empty(&mut cluster, DISK_BYTES).await?;
    let folder = cluster.folder().to_owned();
    cluster.finish(&["the disk is filling up"]).await?;
    // The folder can only be deleted once nothing is mounted there.
    drop(disks);
    Ok(std::fs::remove_dir_all(folder)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_damaged_page_gives_no_wrong_answer_and_asks_to_be_replaced() -> Result<()> {
    let mut test = DamageCluster::start(3, "engine = \"btree\"", &["b"]).await?;
    let sample = test.write("a", 4).await?;
    test.stop(0).await?;
    let file = test.folder(0, "engine/pages");
    let bytes = std::fs::read(&file)?;
    // The trailer of a page may divide one of the two pieces.
    let find = |piece: &[u8]| bytes.windows(16).position(|it| it[0] == piece[0] && it == piece);
    let offset = sample.value[100..132].chunks(16).find_map(find).context("it is in the file")?;
    test.flip(&file, offset as u64)?;
    test.cluster.nodes[0].start()?;
    wait::until("the damage is detected", LIMIT, async || {
        if test.request_leadership(0, &sample.key).await?
            && let Err(error) = test.check_read(&sample, Consistency::Linearizable).await
        {
            return Ok(Err(error));
        }
        ensure!(test.detected(0).await? > 0.0, "nothing was counted");
        Ok(Ok(()))
    })
    .await??;
    for _ in 0..2 {
        test.wait_for_report(0, "its engine has damage that cannot be repaired").await?;
        test.check_read(&sample, Consistency::Linearizable).await?;
        test.cluster.nodes[0].restart_as(false).await?;
    }
    test.finish().await
}

/// Regression: the node started with a new file, and answered that its keys do not exist.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_file_is_missing_is_refused() -> Result<()> {
    let mut cluster = prepare(&["btree"], "")?.start_all().await?;
    let node = &mut cluster.nodes[0];
    node.stop().await?;
    std::fs::remove_file(node.data_dir.join("engine/pages"))?;
    let line = child::expect_refusal(node.kind.program(), &node.arguments).await?;
    ensure!(line.contains("file is missing"), "{line}");
    ensure!(files(&node.data_dir.join("engine"))?.is_empty(), "a new file was created");
    cluster.finish(PEER_LOST).await
}

/// The files below a folder, with their contents.
fn contents(folder: &Path) -> Result<Vec<(PathBuf, Vec<u8>)>> {
    let mut found = Vec::new();
    for path in files(folder)? {
        if path.is_dir() {
            found.extend(contents(&path)?);
        } else {
            found.push((path.clone(), std::fs::read(path)?));
        }
    }
    Ok(found)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_folder_of_another_engine_is_refused_and_stays_unchanged() -> Result<()> {
    const ENGINES: [&str; 3] = ["rocksdb", "btree", "memory"];
    let mut cluster = prepare(&ENGINES, "write_buffer = \"1MiB\"")?.start_all().await?;
    for (node, own) in cluster.nodes.iter_mut().zip(ENGINES) {
        node.stop().await?;
        let before = contents(&node.data_dir)?;
        for other in ENGINES.into_iter().filter(|other| *other != own) {
            let mut arguments = node.arguments.clone();
            *arguments.last_mut().context("the engine")? = other.to_owned();
            let line = child::expect_refusal(node.kind.program(), &arguments).await?;
            ensure!(line.contains(&format!("start with --engine {own},")), "{line}");
        }
        ensure!(contents(&node.data_dir)? == before, "the folder of {own} has changed");
    }
    cluster.finish(PEER_LOST).await
}
