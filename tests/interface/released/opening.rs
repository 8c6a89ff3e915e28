//! Folders and backups of the releases with feature levels open unchanged: c098985, 49b7c6a0, e2105349 (0.2.0) and
//! 62275bce (0.3.0).

use super::archive::Folders;
use super::database::{Database, LIMIT, NODE, cli, listening};
use super::{contents, second_level, stored};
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
    check_cluster("c098985-cluster").await
}

#[tokio::test]
async fn the_encrypted_backup_of_c098985_restores_with_its_change_log() -> Result<()> {
    check_restore("c098985-cluster").await
}

#[tokio::test]
async fn the_dev_folder_of_49b7c6a0_opens_whole() -> Result<()> {
    let copy = Folders::unpack("49b7c6a0-dev")?;
    stored::check_versions(&copy.path("dev/node-1"), &copy.expected)?;
    check_dev("49b7c6a0-dev").await
}

#[tokio::test]
async fn the_folders_of_49b7c6a0_with_other_engines_open_whole() -> Result<()> {
    tokio::try_join!(check_dev("49b7c6a0-btree"), check_dev("49b7c6a0-memory")).map(drop)
}

#[tokio::test]
async fn the_encrypted_folders_of_49b7c6a0_open_whole() -> Result<()> {
    tokio::try_join!(check_dev("49b7c6a0-encrypted"), check_dev("49b7c6a0-encrypted-btree"))
        .map(drop)
}

#[tokio::test]
async fn the_killed_cluster_of_49b7c6a0_opens_whole() -> Result<()> {
    check_cluster("49b7c6a0-cluster").await
}

#[tokio::test]
async fn the_encrypted_backups_of_49b7c6a0_restore_with_their_change_logs() -> Result<()> {
    tokio::try_join!(check_restore("49b7c6a0-cluster"), check_restore("49b7c6a0-dev")).map(drop)
}

#[tokio::test]
async fn the_dev_folder_of_e2105349_opens_whole() -> Result<()> {
    let copy = Folders::unpack("e2105349-dev")?;
    stored::check_versions(&copy.path("dev/node-1"), &copy.expected)?;
    stored::check_collected(&copy.path("dev/node-1"), &copy.expected)?;
    check_dev("e2105349-dev").await
}

#[tokio::test]
async fn the_folders_of_e2105349_with_other_engines_open_whole() -> Result<()> {
    tokio::try_join!(check_dev("e2105349-btree"), check_dev("e2105349-memory")).map(drop)
}

#[tokio::test]
async fn the_encrypted_folders_of_e2105349_open_whole() -> Result<()> {
    tokio::try_join!(check_dev("e2105349-encrypted"), check_dev("e2105349-encrypted-btree"))
        .map(drop)
}

#[tokio::test]
async fn the_killed_cluster_of_e2105349_opens_whole() -> Result<()> {
    check_cluster("e2105349-cluster").await
}

#[tokio::test]
async fn the_killed_servers_of_e2105349_open_whole_and_keep_their_seats() -> Result<()> {
    check_servers("e2105349-servers").await
}

#[tokio::test]
async fn the_encrypted_backups_of_e2105349_restore_with_their_change_logs() -> Result<()> {
    tokio::try_join!(check_restore("e2105349-cluster"), check_restore("e2105349-dev")).map(drop)
}

#[tokio::test]
async fn the_dev_folder_of_62275bce_opens_whole() -> Result<()> {
    let copy = Folders::unpack("62275bce-dev")?;
    stored::check_versions(&copy.path("dev/node-1"), &copy.expected)?;
    stored::check_collected(&copy.path("dev/node-1"), &copy.expected)?;
    stored::check_window(&copy.path("dev/placement"), &copy.expected)?;
    check_dev("62275bce-dev").await
}

#[tokio::test]
async fn the_folders_of_62275bce_with_other_engines_open_whole() -> Result<()> {
    tokio::try_join!(check_dev("62275bce-btree"), check_dev("62275bce-memory")).map(drop)
}

#[tokio::test]
async fn the_encrypted_folders_of_62275bce_open_whole() -> Result<()> {
    tokio::try_join!(check_dev("62275bce-encrypted"), check_dev("62275bce-encrypted-btree"))
        .map(drop)
}

#[tokio::test]
async fn the_killed_cluster_of_62275bce_opens_whole() -> Result<()> {
    check_cluster("62275bce-cluster").await
}

#[tokio::test]
async fn the_killed_servers_of_62275bce_open_whole_and_keep_their_seats() -> Result<()> {
    check_servers("62275bce-servers").await
}

#[tokio::test]
async fn the_encrypted_backups_of_62275bce_restore_with_their_change_logs() -> Result<()> {
    tokio::try_join!(check_restore("62275bce-cluster"), check_restore("62275bce-dev")).map(drop)
}

#[tokio::test]
async fn the_unfinished_ingestion_of_62275bce_is_undone_and_repeated() -> Result<()> {
    let copy = Folders::unpack("62275bce-ingestion")?;
    stored::check_ingestion_is_undone(&copy.path("dev/node-1"), &copy.expected)?;
    check_dev("62275bce-ingestion").await
}

async fn check_cluster(archive: &str) -> Result<()> {
    let copy = Folders::unpack(archive)?;
    stored::check_versions(&copy.path("node-1"), &copy.expected)?;
    stored::check_open_work(&copy)?;
    let folders = Folders::unpack(archive)?;
    contents::check(Database::cluster(&folders).await?, &folders.expected, 3).await
}

async fn check_servers(archive: &str) -> Result<()> {
    let folders = Folders::unpack(archive)?;
    let database = Database::servers(&folders).await?;
    let list = ["--endpoints", &database.address, "admin", "placement", "list"];
    let members = wait::until("the members are listed", LIMIT, async || cli(&list).await).await?;
    ensure!(folders.expected.peers.iter().all(|it| members.stdout.contains(it)), "{members:?}");
    contents::check(database, &folders.expected, 3).await
}

async fn check_dev(archive: &str) -> Result<()> {
    let folders = Folders::unpack(archive)?;
    let database = Database::dev(&folders).await.context(archive.to_owned())?;
    contents::check(database, &folders.expected, 1).await.context(archive.to_owned())
}

/// Restores the backup of an archive into a new database.
async fn check_restore(archive: &str) -> Result<()> {
    let folders = Folders::unpack(archive)?;
    if folders.path("dev").exists() {
        std::fs::remove_dir_all(folders.path("dev"))?;
    }
    let (expected, database) = (&folders.expected, Database::dev(&folders).await?);
    let version = expected.backup_version.context("there is a backup")?;
    let (location, key) = (folders.text("backups"), folders.text("backup.key"));
    let source = [location.as_str(), "--key-file", &key];
    let backup = ["--endpoints", &database.address, "--timeout", "60s", "admin", "backup"];
    cli(&[&backup[..], &["verify"], &source].concat()).await?;
    if let Some(store) = &expected.etcd {
        // `dev` has created an empty one.
        let remove = ["--endpoints", &database.address, "admin", "etcd", "remove", &store.prefix];
        wait::until("the store is removed", LIMIT, async || cli(&remove).await).await?;
    }
    let restore = ["restore", "--metadata", "--to", &version.to_string()];
    cli(&[&backup[..], &restore, &source].concat()).await?;

    // Restored keys get new versions, and the time to live that they had left.
    let live = expected.live(version, Timestamp(version).physical_ms());
    let entries = contents::all_entries(&database.client, expected).await?;
    let mut found = Vec::new();
    for entry in &entries {
        let value = Some(str::from_utf8(&entry.value)?);
        found.push((str::from_utf8(&entry.key)?, value, entry.expires_in.is_some()));
    }
    let live =
        live.into_iter().map(|(key, it)| (key, it.value.as_deref(), it.ttl_seconds.is_some()));
    assert_eq!(found, live.collect::<Vec<_>>());
    contents::check_settings(&database.client, expected).await?;
    second_level::check_reads(&database, expected).await?;
    second_level::check_writes(&database, expected).await?;
    database.finish()
}
