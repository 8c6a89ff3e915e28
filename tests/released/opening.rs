//! Folders and backups of c098985, the first release with feature levels, open unchanged.

use crate::archive::Folders;
use crate::database::{Database, LIMIT, NODE, cli, listening};
use crate::{contents, stored};
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::child::{self, Child};
use rangedb_tests::{admin, ports, wait};
use rangedb_types::Timestamp;

#[tokio::test]
async fn the_dev_folder_of_c098985_opens_whole() -> Result<()> {
    // A copy, so that the programs are the first to open the other one.
    let copy = Folders::unpack("c098985-dev")?;
    stored::check_versions(&copy.path("dev/node-1"), &copy.expected)?;
    let folders = Folders::unpack("c098985-dev")?;
    contents::check(Database::dev(&folders).await?, &folders.expected, 1).await
}

#[tokio::test]
async fn another_engine_joins_a_cluster_of_c098985_only_after_it_is_finalised() -> Result<()> {
    let folders = Folders::unpack("c098985-dev")?;
    let database = Database::dev(&folders).await?;
    let read = |name| -> Result<serde_json::Value> {
        Ok(serde_json::from_slice(&std::fs::read(folders.path(name))?)?)
    };
    let placement = format!("127.0.0.1:{}", read("dev/dev.json")?["placement"]["grpc"]);
    let own = ["--data-dir", &folders.text("new"), "--placement", &placement, "--engine", "btree"];
    let arguments = listening(&ports::free_address()?, &own)?;
    let line = child::expect_refusal(NODE, &arguments).await?;
    ensure!(line.contains("feature level 1") && line.contains("admin upgrade finalise"), "{line}");
    ensure!(admin::nodes(&database.client).await?.len() == 1, "the node was registered");
    ensure!(read("dev/node-1/RANGEDB")?["format_version"] == 1, "c098985 would refuse the folder");

    // A new leader of placement first waits for gateways.
    let finalise = ["--endpoints", &database.address, "admin", "upgrade", "finalise"];
    wait::until("the upgrade is finalised", LIMIT, async || cli(&finalise).await).await?;
    let _node = Child::spawn(NODE, &arguments, &folders.path("new.log"))?;
    wait::until("the node has joined", LIMIT, async || {
        ensure!(admin::nodes(&database.client).await?.len() == 2);
        Ok(())
    })
    .await?;
    database.finish()
}

#[tokio::test]
async fn the_killed_cluster_of_c098985_opens_whole() -> Result<()> {
    let copy = Folders::unpack("c098985-cluster")?;
    stored::check_versions(&copy.path("node-1"), &copy.expected)?;
    stored::check_open_work(&copy)?;
    let folders = Folders::unpack("c098985-cluster")?;
    contents::check(Database::cluster(&folders).await?, &folders.expected, 3).await
}

#[tokio::test]
async fn the_encrypted_backup_of_c098985_restores_with_its_change_log() -> Result<()> {
    let folders = Folders::unpack("c098985-cluster")?;
    let (expected, database) = (&folders.expected, Database::dev(&folders).await?);
    let version = expected.backup_version.context("there is a backup")?;
    let (location, key) = (folders.text("backups"), folders.text("backup.key"));
    let source = [location.as_str(), "--key-file", &key];
    let backup = ["--endpoints", &database.address, "--timeout", "60s", "admin", "backup"];
    cli(&[&backup[..], &["verify"], &source].concat()).await?;
    let restore = ["restore", "--metadata", "--to", &version.to_string()];
    cli(&[&backup[..], &restore, &source].concat()).await?;

    // Restored keys get new versions, and the time to live that they had left.
    let live = expected.live(version, Timestamp(version).physical_ms());
    let entries = contents::all_entries(&database.client).await?;
    let mut found = Vec::new();
    for entry in &entries {
        let value = Some(str::from_utf8(&entry.value)?);
        found.push((str::from_utf8(&entry.key)?, value, entry.expires_in.is_some()));
    }
    let live =
        live.into_iter().map(|(key, it)| (key, it.value.as_deref(), it.ttl_seconds.is_some()));
    assert_eq!(found, live.collect::<Vec<_>>());
    contents::check_settings(&database.client, expected).await?;
    database.finish()
}
