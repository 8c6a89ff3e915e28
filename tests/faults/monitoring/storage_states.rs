//! The states of engines, tiers, interval sync and encryption raise their alerts, and `admin doctor` names them.

use super::LIMIT;
use super::alerts::{fill_disk, set_variable};
use super::drill::Drill;
use anyhow::{Context as _, Result, ensure};
use rand::Rng as _;
use rangedb_tests::logs::{MAJORITY_LOST, UNDER_FAULTS};
use rangedb_tests::{ProcessCluster, ServerProcess, Topology, child, wait};
use serde_json::Value;
use std::path::PathBuf;

pub const ALERTS: &[&str] = &[
    "RangesMisplaced",
    "EncryptionKeysUnreadable",
    "ReplicasRejoining",
    "PossibleLoss",
    "MemoryEngineFull",
    "DamageUnrepairable",
];
const EXPECTED: &[&str] = &[
    "acknowledged before they are synced",
    "unsynced",
    "power",
    "the encryption keys cannot be refreshed",
    "the disk is filling up",
    "damaged",
    "corrupt data",
];

/// Gives a process that was not started yet a key file, and returns that.
pub fn encrypt(server: &mut ServerProcess) -> Result<PathBuf> {
    let key_file = server.data_dir.with_extension("key");
    std::fs::write(&key_file, "5a".repeat(32))?;
    set_variable(server, "RANGEDB_ENCRYPTION__KEY_FILE", &key_file.display().to_string());
    set_variable(server, "RANGEDB_ENCRYPTION__RELOAD_INTERVAL", "200ms");
    Ok(key_file)
}

#[tokio::test(flavor = "multi_thread")]
async fn states_of_storage_raise_their_alerts() -> Result<()> {
    let node_settings = "sync = \"interval\"\ncomparison_interval = \"2s\"".to_owned();
    let topology = Topology { placement: 1, gateways: 1, node_settings, ..Topology::default() };
    let mut cluster = ProcessCluster::prepare(&topology)?;
    let boot_id = cluster.folder().join("boot-id");
    std::fs::write(&boot_id, "first")?;
    for (node, engine) in cluster.nodes.iter_mut().zip(["rocksdb", "memory", "btree"]) {
        set_variable(node, "RANGEDB_ENGINE", engine);
        set_variable(node, "RANGEDB_BOOT_ID_FILE", &boot_id.display().to_string());
    }
    set_variable(&mut cluster.nodes[1], "RANGEDB_MEMORY_DATA", "64MiB");
    let key_file = encrypt(&mut cluster.nodes[0])?;
    let mut cluster = cluster.start_all().await?;
    let mut drill = Drill::start(&cluster).await?;
    drill.expect_quiet(ALERTS).await?;
    let nodes = cli(&cluster, "admin nodes list").await?;
    ensure!(
        ["rocksdb, encrypted", "memory", "btree"].iter().all(|it| nodes.contains(it)),
        "{nodes}"
    );
    expect_finding(&cluster, "partly_encrypted").await?;
    expect_finding(&cluster, "interval_sync").await?;

    let keys = std::fs::read(&key_file)?;
    std::fs::remove_file(&key_file)?;
    drill.expect_firing("EncryptionKeysUnreadable", Some(&cluster.nodes[0])).await?;
    expect_finding(&cluster, "keys_unreadable").await?;
    std::fs::write(&key_file, keys)?;

    cluster.nodes.iter_mut().try_for_each(ServerProcess::kill)?;
    std::fs::write(&boot_id, "second")?;
    cluster.nodes[0].start()?;
    drill.expect_firing("ReplicasRejoining", Some(&cluster.nodes[0])).await?;
    expect_finding(&cluster, "power_failure").await?;
    cluster.nodes[1..].iter_mut().try_for_each(ServerProcess::start)?;
    drill.expect_firing("PossibleLoss", None).await?;
    expect_finding(&cluster, "possible_loss").await?;
    cluster.wait_until_replicated().await?;

    cli(&cluster, "admin keyspaces set z/ --tier cold").await?;
    drill.expect_firing("RangesMisplaced", None).await?;
    expect_finding(&cluster, "blocked_change").await?;

    let mut sample = vec![0; 64 << 10];
    rand::rng().fill_bytes(&mut sample);
    drill.client.put("z/sample", sample.clone()).await?;
    let filling = fill_disk(drill.client.clone());
    let firing = async {
        drill.expect_firing("MemoryEngineFull", Some(&cluster.nodes[1])).await?;
        expect_finding(&cluster, "memory_engine_").await
    };
    tokio::select! {
        () = filling => {}
        fired = firing => fired?,
    }

    flip_bit(&mut cluster.nodes[2], &sample[30_000..30_016]).await?;
    drill.expect_firing("DamageUnrepairable", Some(&cluster.nodes[2])).await?;
    expect_finding(&cluster, "damage_unrepairable").await?;

    drill.finish(ALERTS).await?;
    cluster.finish(&[UNDER_FAULTS, MAJORITY_LOST, EXPECTED].concat()).await
}

/// Damages the pages of a B+tree that hold these bytes.
async fn flip_bit(node: &mut ServerProcess, bytes: &[u8]) -> Result<()> {
    node.stop().await?;
    let mut flipped = 0;
    for file in std::fs::read_dir(node.data_dir.join("engine"))? {
        let path = file?.path();
        let Ok(mut content) = std::fs::read(&path) else { continue };
        let starts = (0..content.len()).filter(|at| content[*at] == bytes[0]);
        let found: Vec<_> = starts.filter(|at| content[*at..].starts_with(bytes)).collect();
        flipped += found.len();
        found.into_iter().for_each(|at| content[at] ^= 1);
        std::fs::write(path, content)?;
    }
    ensure!(flipped > 0, "no page holds the value");
    node.start()
}

async fn cli(cluster: &ProcessCluster, command: &str) -> Result<String> {
    let command = format!("--endpoints {} {command}", cluster.gateways[0].grpc);
    let arguments: Vec<_> = command.split(' ').map(str::to_owned).collect();
    let output = child::run("rangedb-cli", &arguments, LIMIT).await?;
    // The doctor exits with 1 if it has found a problem.
    ensure!(matches!(output.code, Some(0 | 1)) && !output.stdout.is_empty(), "{output:?}");
    Ok(output.stdout)
}

/// Waits until the doctor has a finding whose rule begins with this text.
async fn expect_finding(cluster: &ProcessCluster, rule: &str) -> Result<()> {
    wait::until(rule, LIMIT, async || {
        let json: Value = serde_json::from_str(&cli(cluster, "admin doctor --output json").await?)?;
        let problems = json["problems"].as_array().context("no problems")?;
        let is_wanted = |it: &&Value| it["rule"].as_str().is_some_and(|it| it.starts_with(rule));
        eprintln!("{}", problems.iter().find(is_wanted).with_context(|| json.to_string())?);
        Ok(())
    })
    .await
}
