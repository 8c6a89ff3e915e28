//! Servers below the floor of feature levels, run by the real programs of the previous release. The part `upgrade`
//! builds those; without them these tests fail.

use super::archive::{Folders, SERVERS};
use super::contents;
use super::database::Database;
use super::opening::check_upgrade;
use super::processes::{LIMIT, Processes, migrate};
use anyhow::{Result, ensure};
use rangedb_tests::{admin, previous_programs, wait};
use rangedb_types::FeatureLevel;
use std::path::PathBuf;

const ARCHIVE: &str = "62275bce-servers";

async fn open_with_previous_release(folders: &mut Folders) -> Result<Database> {
    let mut processes = Processes::of(folders).await?;
    for server in &mut processes.all {
        server.program_dir = previous_programs()?;
    }
    processes.start_all()?;
    check_old_cluster(processes, folders).await
}

/// The servers that run have all data and the level of the archive, take writes, and have logged no error.
async fn check_old_cluster(processes: Processes, folders: &mut Folders) -> Result<Database> {
    let (mut database, expected) = (Database::connect(processes).await?, &mut folders.expected);
    contents::compare(&database, expected, expected.level).await?;
    contents::write(&database, expected).await?;
    database.processes.check()?;
    Ok(database)
}

/// Starts a stopped server with today's program.
fn start_new(processes: &mut Processes, name: &str) -> Result<()> {
    let server = processes.named(name)?;
    server.program_dir = PathBuf::new();
    server.start()
}

#[tokio::test]
async fn one_migrated_server_ends_and_two_of_the_previous_release_go_on() -> Result<()> {
    let [first, second, migrated] = SERVERS;
    let mut folders = Folders::unpack(ARCHIVE)?;
    let mut processes = open_with_previous_release(&mut folders).await?.processes;

    processes.named(migrated)?.stop().await?;
    ensure!(migrate(&folders, migrated).await?);
    start_new(&mut processes, migrated)?;
    let reason = processes.named(migrated)?.wait_for_failure().await?;
    ensure!(reason.contains("feature level 4 is needed"), "{reason}");
    let mut database = check_old_cluster(processes, &mut folders).await?;

    // The previous release can still run the folder.
    let server = database.processes.named(migrated)?;
    server.program_dir = previous_programs()?;
    server.start()?;
    contents::verify_replicas(&database.client, &folders.expected, 3).await?;

    // The second server misses entries of placement's log, so only the migrated one can win their election.
    database.processes.named(second)?.stop().await?;
    let set = async || admin::set_config(&database.client, "node_dead_after", "18m").await;
    wait::until("a setting is changed", LIMIT, set).await?;
    folders.expected.settings.insert("node_dead_after".to_owned(), "18m".to_owned());
    let mut processes = check_old_cluster(database.processes, &mut folders).await?.processes;
    processes.kill()?;
    start_new(&mut processes, migrated)?;
    processes.named(second)?.start()?;
    let reason = processes.named(migrated)?.wait_for_failure().await?;
    ensure!(
        reason.contains("placement member 2") && reason.contains("rangedb-cli migrate"),
        "{reason}"
    );
    processes.named(first)?.start()?;
    let mut processes = check_old_cluster(processes, &mut folders).await?.processes;

    for name in [first, second] {
        processes.named(name)?.stop().await?;
        ensure!(migrate(&folders, name).await?);
    }
    for name in SERVERS {
        start_new(&mut processes, name)?;
    }
    check_upgrade(Database::connect(processes).await?, &mut folders).await
}

#[tokio::test]
async fn servers_that_the_previous_release_has_finalised_are_upgraded_without_migrate() -> Result<()>
{
    let mut folders = Folders::unpack(ARCHIVE)?;
    let mut database = open_with_previous_release(&mut folders).await?;
    database.finalise(FeatureLevel::FLOOR).await?;
    for name in SERVERS {
        database.processes.named(name)?.stop().await?;
        start_new(&mut database.processes, name)?;
        database = Database::connect(database.processes).await?;
        contents::verify_replicas(&database.client, &folders.expected, 3).await?;
        contents::write(&database, &mut folders.expected).await?;
    }
    check_upgrade(database, &mut folders).await
}
