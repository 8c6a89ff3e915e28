//! Disks that fill up: no process exits, acknowledged writes stay readable, and the cluster recovers by itself once
//! there is space (`docs/internals/disk-states.md`).
//!
//! Each node has a small file system of its own. Where mounting is not permitted, the tests print that and end.

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use rand::Rng as _;
use rangedb_client::{Client, Error, Options};
use rangedb_tests::small_disk::SmallDisk;
use rangedb_tests::{ProcessCluster, Topology, admin, child, speed, wait};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A disk is full when less than a quarter of it is free, 32 MiB.
const DISK_BYTES: u64 = 128 << 20;
/// Free space that other data leaves at first.
const LEFT_BYTES: u64 = 64 << 20;
const VALUE_BYTES: usize = 128 << 10;
const WRITES_AT_ONCE: usize = 8;
const ROUNDS_MAX: usize = 100;
/// RocksDB checks every five seconds whether it can resume.
const RECOVERY_LIMIT: Duration = Duration::from_secs(40);
/// How long the disks stay without a free byte.
const FULL_TIME: Duration = Duration::from_secs(4);
const TOOL_LIMIT: Duration = Duration::from_secs(60);

/// Sizes of logs and buffers that fit such a disk.
const NODE_SETTINGS: &str = r#"
write_buffer = "1MiB"
write_buffer_total = "4MiB"
raft_retain = "1MiB"
[raft_log]
file_bytes = "1MiB"
purge_threshold = "4MiB"
[snapshots]
disk_reserve = "1MiB"
"#;

/// Messages that are expected on full disks.
const ALLOWED: &[&str] = &[
    "the disk is filling up",
    "waits for free disk space",
    "writes to the raft log wait for free space",
    "the disk cannot be probed",
    "could not flush the engine",
    "a snapshot was not sent",
    "log file allocation failed",
    "the addresses of other nodes cannot be kept on disk",
    r#""target":"openraft"#,
    "no longer ready to serve",
    "a quorum of placement cannot be reached",
    "storage node stays unreachable",
];

struct SmallCluster {
    cluster: ProcessCluster,
    disks: Vec<SmallDisk>,
    client: Client,
}

/// Starts a replicated cluster whose nodes, and placement if `with_placement`, have small disks.
async fn start(with_placement: bool) -> Result<Option<SmallCluster>> {
    let node_settings = NODE_SETTINGS.to_owned();
    let topology = Topology { placement: 1, nodes: 3, gateways: 1, node_settings, secure: false };
    let mut cluster = ProcessCluster::prepare(&topology)?;
    let placement = cluster.placement.iter().filter(|_| with_placement);
    let folders: Vec<PathBuf> =
        cluster.nodes.iter().chain(placement).map(|server| server.data_dir.clone()).collect();
    let mounted = SmallDisk::mount_all(folders.iter().map(PathBuf::as_path), DISK_BYTES)?;
    let Some(disks) = mounted else { return Ok(None) };
    for server in cluster.servers() {
        server.start()?;
    }
    cluster.wait_until_ready().await?;
    cluster.wait_until_replicated().await?;
    let options = Options { timeout: Duration::from_secs(5), ..Options::default() };
    let client = Client::connect_with(cluster.endpoints(), options).await?;
    Ok(Some(SmallCluster { cluster, disks, client }))
}

impl SmallCluster {
    fn check_all_running(&mut self) -> Result<()> {
        self.cluster.servers().try_for_each(|server| server.child()?.is_running())
    }

    async fn finish(self) -> Result<()> {
        let folder = self.cluster.folder().to_owned();
        self.cluster.finish(ALLOWED).await?;
        // The folder can only be deleted once nothing is mounted there.
        drop(self.disks);
        Ok(std::fs::remove_dir_all(folder)?)
    }
}

/// A value that cannot be compressed.
fn value() -> Vec<u8> {
    let mut bytes = vec![0; VALUE_BYTES];
    rand::rng().fill_bytes(&mut bytes);
    bytes
}

/// Reads the records repeatedly until `stop` is set; each must exist each time.
async fn watch(
    client: Client,
    records: Arc<BTreeMap<String, Vec<u8>>>,
    stop: Arc<AtomicBool>,
) -> Result<usize> {
    let mut reads = 0;
    while !stop.load(Ordering::Relaxed) {
        for (key, value) in &*records {
            let found = client.get(key.clone()).await.with_context(|| format!("reading {key}"))?;
            ensure!(found.is_some_and(|found| found.value == *value), "{key} is lost");
            reads += 1;
        }
    }
    Ok(reads)
}

async fn write_records(
    client: &Client,
    prefix: &str,
    count: usize,
) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut records = BTreeMap::new();
    for number in 0..count {
        let (key, value) = (format!("{prefix}{number:03}"), value());
        client.put(key.clone(), value.clone()).await?;
        records.insert(key, value);
    }
    Ok(records)
}

/// Writes until the disks are full; returns the number of acknowledged writes.
async fn fill_up(client: &Client) -> Result<usize> {
    let mut acknowledged = 0;
    for round in 0..ROUNDS_MAX {
        let puts = (0..WRITES_AT_ONCE)
            .map(|number| client.put(format!("logs/{round:03}/{number}"), value()));
        for put in join_all(puts).await {
            match put {
                Ok(_) => acknowledged += 1,
                Err(Error::StorageFull { message }) => {
                    ensure!(message.contains("admin reclaim"), "it names no remedy: {message}");
                    return Ok(acknowledged);
                }
                // An attempt was in progress when its leader transferred leadership.
                Err(Error::OutcomeUnknown { .. }) => {}
                Err(error) => bail!("a full disk caused another error: {error}"),
            }
        }
    }
    bail!("the disks were never full")
}

/// Gives `events/` a history, and returns the version of a replaced value of `events/1`.
async fn begin_history(client: &Client) -> Result<rangedb_client::Version> {
    use rangedb_client::proto::{Keyspace, SetKeyspaceRequest};
    let keyspace =
        Keyspace { prefix: "events/".into(), history_ms: 86_400_000, ..Keyspace::default() };
    client
        .admin()
        .set_keyspace(SetKeyspaceRequest {
            keyspace: Some(keyspace),
            replace: true,
            remove_history: false,
        })
        .await?;
    let replaced = client.put("events/1", "old").await?;
    client.put("events/1", "new").await?;
    wait::until("the key space has its own range", RECOVERY_LIMIT, async || {
        ensure!(admin::ranges(client).await?.len() >= 3);
        Ok(replaced)
    })
    .await
}

/// The size of the engine's table files.
fn table_bytes(data_dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for file in std::fs::read_dir(data_dir.join("engine"))? {
        let path = file?.path();
        if path.extension().is_some_and(|it| it == "sst") {
            bytes += path.metadata()?.len();
        }
    }
    Ok(bytes)
}

/// Regression: three nodes exited, and the database became unavailable even for reads.
#[tokio::test(flavor = "multi_thread")]
async fn full_disks_stop_no_process_and_have_space_after_a_reclaim() -> Result<()> {
    let Some(mut small) = start(false).await? else { return Ok(()) };
    let client = small.client.clone();
    let records = Arc::new(write_records(&client, "kept/", 4).await?);
    let replaced = begin_history(&client).await?;
    small.disks.iter().try_for_each(|disk| disk.fill_except(LEFT_BYTES))?;
    let stop = Arc::new(AtomicBool::new(false));
    let reader = tokio::spawn(watch(client.clone(), Arc::clone(&records), Arc::clone(&stop)));

    let written = fill_up(&client).await?;
    println!("full after {written} writes of {VALUE_BYTES} bytes");
    small.check_all_running()?;
    let refused_after = wait::until("placement reports full disks", RECOVERY_LIMIT, async || {
        // A purge of the Raft log can end the state again, so the writes go on.
        fill_up(&client).await?;
        let nodes = admin::nodes(&client).await?;
        let states: Vec<_> = nodes.iter().map(|node| &*node.disk).collect();
        ensure!(states.iter().filter(|state| **state == "full").count() >= 2, "{states:?}");
        let begun = Instant::now();
        let refused = client.put("logs/more", value()).await;
        ensure!(matches!(refused, Err(Error::StorageFull { .. })), "{refused:?}");
        Ok(begun.elapsed())
    })
    .await?;
    // The error is not retried, so it is returned at once.
    speed::at_most("a refusal", refused_after, Duration::from_secs(1))?;

    client.delete("logs/000/0").await.context("a delete on full disks")?;
    client.delete_range("logs/", "logs0").await.context("a range deletion on full disks")?;
    let arguments =
        ["--endpoints", &small.cluster.endpoints().join(","), "admin", "reclaim", "logs/", "--yes"];
    let output = child::run("rangedb-cli", &arguments.map(str::to_owned), TOOL_LIMIT).await?;
    println!("{}", output.stdout);
    ensure!(output.code == Some(0) && output.stdout.contains("removed"), "{output:?}");
    let begun = Instant::now();
    wait::until("every replica has freed its space", RECOVERY_LIMIT, async || {
        for node in &small.cluster.nodes {
            let bytes = table_bytes(&node.data_dir)?;
            ensure!(bytes < (2 * records.len() * VALUE_BYTES) as u64, "{}: {bytes}", node.name());
        }
        Ok(())
    })
    .await?;
    wait::until("new data is accepted again", RECOVERY_LIMIT, async || {
        Ok(client.put("after", value()).await?)
    })
    .await?;
    println!("new data is accepted {:?} after the reclaim", begun.elapsed());
    let kept = client.get_at("events/1", replaced).await?;
    ensure!(kept.is_some_and(|it| it.value == "old"), "the full disks have cut a history");

    stop.store(true, Ordering::Relaxed);
    println!("{} reads", reader.await??);
    small.check_all_running()?;
    small.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn disks_without_a_free_byte_stop_no_process() -> Result<()> {
    let Some(mut small) = start(true).await? else { return Ok(()) };
    let client = small.client.clone();
    let records = Arc::new(write_records(&client, "kept/", 8).await?);
    let stop = Arc::new(AtomicBool::new(false));
    let reader = tokio::spawn(watch(client.clone(), Arc::clone(&records), Arc::clone(&stop)));
    let writer = {
        let (client, stop) = (client.clone(), Arc::clone(&stop));
        tokio::spawn(async move {
            let (mut written, mut number) = (Vec::new(), 0);
            while !stop.load(Ordering::Relaxed) {
                let key = format!("more/{number:05}");
                number += 1;
                if client.put(key.clone(), vec![1; 20_000]).await.is_ok() {
                    written.push(key);
                }
            }
            written
        })
    };
    // Space that the processes release is filled as well.
    let end = Instant::now() + FULL_TIME;
    while Instant::now() < end {
        small.disks.iter().try_for_each(SmallDisk::fill_to_the_last_byte)?;
        wait::pause().await;
    }
    small.check_all_running()?;
    ensure!(!reader.is_finished(), "a read failed: {:?}", reader.await);
    small.disks.iter().try_for_each(SmallDisk::delete_other_data)?;
    let begun = Instant::now();
    wait::until("writes resume", RECOVERY_LIMIT, async || Ok(client.put("after", "v").await?))
        .await?;
    println!("writes resumed {:?} after space was freed", begun.elapsed());
    stop.store(true, Ordering::Relaxed);
    println!("{} reads", reader.await??);
    for key in writer.await? {
        ensure!(client.get(key.clone()).await?.is_some(), "{key} was acknowledged and is lost");
    }
    small.check_all_running()?;
    admin::verify_replicas(&client).await?;
    small.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_smallest_reserve_pays_for_deletes_on_a_disk_that_others_have_filled() -> Result<()> {
    let node_settings = "write_buffer = \"4MiB\"\n".to_owned();
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, node_settings, secure: false };
    let cluster = ProcessCluster::prepare(&topology)?;
    let folder = cluster.nodes[0].data_dir.clone();
    let Some(disks) = SmallDisk::mount_all([&*folder], DISK_BYTES)? else { return Ok(()) };
    let mut cluster = cluster.start_all().await?;
    let client = cluster.client().await?.with_timeout(RECOVERY_LIMIT);
    for key in ["kept", "deleted"] {
        client.put(key, "value").await?;
    }
    wait::until("the reserves exist", TOOL_LIMIT, async || {
        // A write buffer and one step, of at most 8 MiB on this disk.
        ensure!(folder.join("RESERVE").metadata()?.len() == 5 << 20);
        Ok(folder.join("raft-log/SPARE").metadata()?)
    })
    .await?;
    // Frozen, so that the other data does not get the space of the reserve. It is never deleted.
    cluster.nodes[0].child()?.signal("-STOP")?;
    disks[0].fill_to_the_last_byte()?;
    cluster.nodes[0].child()?.signal("-CONT")?;
    client.delete("deleted").await?;
    ensure!(client.get("deleted").await?.is_none() && client.get("kept").await?.is_some());
    wait::until("the reserve is released", TOOL_LIMIT, async || {
        ensure!(!folder.join("RESERVE").exists());
        Ok(())
    })
    .await?;
    // The engine has room for its flush at the stop, and for opening again.
    cluster.nodes[0].restart_as(false).await?;
    ensure!(client.get("deleted").await?.is_none() && client.get("kept").await?.is_some());
    SmallCluster { cluster, disks, client }.finish().await
}
