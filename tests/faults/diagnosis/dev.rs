//! A fresh `rangedb-cli dev`: how much disk it takes, and what the commands of administrators say about it.

use super::cli::{Cli, LIMIT};
use super::doctor::wait_until_healthy;
use anyhow::{Result, ensure};
use rand::Rng as _;
use rangedb_client::Client;
use rangedb_tests::child::Child;
use rangedb_tests::dev::{self, OWN_DISK};
use rangedb_tests::processes::STOP_LIMIT;
use rangedb_tests::{admin, usage, wait};
use rangedb_types::SupportedLevels;
use std::path::Path;

const MIB: u64 = 1 << 20;
/// The disk space of a database with one key.
const SMALL_BYTES_MAX: u64 = 70_000_000;

/// A running `dev`, with its data in the folder `data` of the given one.
pub struct Dev {
    child: Child,
    pub client: Client,
    pub cli: Cli,
}

impl Dev {
    pub async fn start(program: &str, folder: &Path, settings: &[(&str, &str)]) -> Result<Self> {
        let (child, grpc) = dev::start(program, &folder.join("data"), &[], settings).await?;
        let client = Client::connect([grpc.clone()]).await?;
        Ok(Self { child, client, cli: Cli::at(&grpc) })
    }

    pub async fn stop(mut self) -> Result<()> {
        let status = self.child.terminate(STOP_LIMIT).await?;
        ensure!(status.success(), "dev did not stop cleanly: {status}");
        Ok(())
    }
}

/// Waits until every reserve file exists, and those of the node hold at least `bytes` and a quarter of it.
async fn wait_for_reserves(data: &Path, bytes: u64) -> Result<()> {
    let files =
        [("node-1/RESERVE", bytes), ("node-1/raft-log/SPARE", bytes / 4), ("placement/RESERVE", 1)];
    wait::until("the reserves have grown", LIMIT, async || {
        for (file, wanted) in files {
            let held = data.join(file).metadata()?.len();
            ensure!(held >= wanted, "{file} has {held} bytes, not {wanted}");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_with_one_key_is_small_and_its_reserves_grow_with_the_data() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    let dev = Dev::start("rangedb-cli", folder.path(), &[]).await?;
    dev.client.put("key", "value").await?;
    wait_for_reserves(&data, 1).await?;
    let (allocated, apparent) = (usage::disk_bytes(&data)?, usage::apparent_bytes(&data)?);
    println!("one key: {allocated} bytes allocated, {apparent} bytes long");
    ensure!(allocated.max(apparent) < SMALL_BYTES_MAX, "{allocated} and {apparent} bytes");

    let before = data.join("node-1/RESERVE").metadata()?.len();
    for number in 0..32 {
        let mut value = vec![0; 256 << 10];
        rand::rng().fill_bytes(&mut value);
        dev.client.put(format!("more/{number}"), value).await?;
    }
    // Four times the 8 MiB, less the rounding.
    wait_for_reserves(&data, before + 31 * MIB).await?;
    dev.stop().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fresh_dev_is_healthy_until_it_is_asked_for_more_replicas_than_nodes() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let dev = Dev::start("rangedb-cli", folder.path(), &[OWN_DISK]).await?;
    dev.client.put("key", "value").await?;
    wait_until_healthy(&dev.cli, 3).await?;
    let status = dev.cli.run("admin cluster status").await?;
    let complains = ["too few", "BLOCKED", "BACKUPS"].iter().any(|it| status.stdout.contains(it));
    ensure!(status.code == Some(0) && !complains, "{status:?}");
    let (code, upgrade) = dev.cli.json("admin upgrade status").await?;
    let newest = SupportedLevels::THIS_RELEASE.max.get();
    ensure!(code == 0 && upgrade["active_level"] == newest, "{upgrade:#}");
    dev.stop().await?;

    // A second node still gets a replica of every range.
    let dev = Dev::start("rangedb-cli", folder.path(), &[OWN_DISK, ("RANGEDB_NODES", "2")]).await?;
    admin::wait_until_replicated(&dev.client, 2).await?;
    wait_until_healthy(&dev.cli, 4).await?;
    admin::set_config(&dev.client, "replication_factor", "5").await?;
    wait::until("doctor misses replicas", LIMIT, async || {
        let (code, json) = dev.cli.json("admin doctor").await?;
        ensure!(code == 1 && json.to_string().contains("under_replicated"), "{json:#}");
        Ok(())
    })
    .await?;
    dev.stop().await
}
