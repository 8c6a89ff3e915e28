//! `migrate` survives kills and mistakes while it converts folders of cc3cb9c, the release before feature levels. Those
//! named `refused` were given to the programs of c098985 once.

use super::archive::{Folders, MEMBERS, NODES, files};
use super::database::Database;
use super::opening::check_upgrade;
use super::processes::{CLI, LIMIT, Processes, migrate, words};
use super::{contents, stored};
use anyhow::{Result, bail, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_service::data_dir::{HALF_MIGRATED, IDENTITY_FILE};
use rangedb_tests::child::{self, Child};
use rangedb_tests::{rounds, seed};
use std::time::{Duration, Instant};

fn is_half_migrated(folder: &std::path::Path) -> bool {
    std::fs::read_to_string(folder.join(IDENTITY_FILE)).is_ok_and(|it| it.contains(HALF_MIGRATED))
}

/// How often `migrate` is killed in one folder.
const KILLS: usize = 3;
/// On a busy machine a run may end before it is killed.
const ATTEMPTS_MAX: usize = 50;

/// Kills `migrate` a time after its start, or after it has marked the folder `marked`.
fn kill_migrate(folders: &Folders, name: &str, marked: Option<&str>, time: Duration) -> Result<()> {
    let arguments = words(&["migrate", &folders.text(name)]);
    let mut child = Child::spawn(CLI, &arguments, &folders.path("migrate.log"))?;
    let end = Instant::now() + LIMIT;
    while marked.is_some_and(|it| !is_half_migrated(&folders.path(it)))
        && child.is_running().is_ok()
    {
        ensure!(Instant::now() < end, "migrate hangs");
        std::thread::yield_now();
    }
    // tidy: this is the random moment.
    std::thread::sleep(time);
    child.kill()
}

/// Kills `migrate` several times at random moments, and then lets it finish. A whole run takes about `time`.
async fn migrate_with_kills(
    folders: &Folders,
    name: &str,
    time: Duration,
    random: &mut StdRng,
) -> Result<()> {
    for _ in 0..KILLS {
        // Most of a run is the start of the program and the check, which convert nothing.
        let marked = if name == "dev" { "dev/node-1" } else { name };
        let (marked, share) = if random.random() { (Some(marked), 0.5) } else { (None, 1.0) };
        kill_migrate(folders, name, marked, time.mul_f64(share * random.random::<f64>()))?;
    }
    migrate(folders, name).await?;
    ensure!(!migrate(folders, name).await?, "{name} was migrated twice");
    Ok(())
}

/// Kills `migrate` of the folder `name` while it converts the folder `marked`.
fn half_migrated(archive: &str, name: &str, marked: &str) -> Result<Folders> {
    for _ in 0..ATTEMPTS_MAX {
        let folders = Folders::unpack(archive)?;
        kill_migrate(&folders, name, Some(marked), Duration::ZERO)?;
        if is_half_migrated(&folders.path(marked)) {
            return Ok(folders);
        }
    }
    bail!("{name} was never found half-migrated")
}

async fn timed_migrate(folders: &Folders, name: &str) -> Result<Duration> {
    let start = Instant::now();
    ensure!(migrate(folders, name).await?);
    Ok(start.elapsed())
}

#[tokio::test]
async fn dev_completes_a_migration_that_was_interrupted() -> Result<()> {
    let folders = half_migrated("cc3cb9c-dev", "dev", "dev/node-1")?;
    let database = Database::open(&folders).await?;
    contents::check_keys(&database.client, &folders.expected).await?;
    database.finish()
}

#[tokio::test]
async fn refused_folders_open_whole_after_a_migrate_that_was_killed_at_random() -> Result<()> {
    let mut random = StdRng::seed_from_u64(seed());
    let time = timed_migrate(&Folders::unpack("cc3cb9c-refused-dev")?, "dev").await?;
    let mut folders = Folders::unpack("cc3cb9c-refused-dev")?;
    migrate_with_kills(&folders, "dev", time, &mut random).await?;
    check_upgrade(Database::open(&folders).await?, &mut folders).await?;

    let time = timed_migrate(&Folders::unpack("cc3cb9c-refused-cluster")?, "node-1").await?;
    let mut folders = Folders::unpack("cc3cb9c-refused-cluster")?;
    for name in [NODES, MEMBERS].concat() {
        migrate_with_kills(&folders, name, time, &mut random).await?;
    }
    check_upgrade(Database::open(&folders).await?, &mut folders).await
}

#[tokio::test]
async fn a_killed_migrate_ends_with_the_same_records_as_a_whole_one() -> Result<()> {
    let mut random = StdRng::seed_from_u64(seed());
    let whole = Folders::unpack("cc3cb9c-cluster")?;
    let time = timed_migrate(&whole, "node-1").await?;
    let records = stored::records(&whole.path("node-1"))?;
    for _ in 0..rounds(6) {
        let folders = Folders::unpack("cc3cb9c-cluster")?;
        migrate_with_kills(&folders, "node-1", time, &mut random).await?;
        assert_eq!(stored::records(&folders.path("node-1"))?, records);
    }
    Ok(())
}

#[tokio::test]
async fn a_half_migrated_folder_is_not_served() -> Result<()> {
    for name in ["node-1", "placement-1"] {
        let folders = half_migrated("cc3cb9c-cluster", name, name)?;
        let mut processes = Processes::of(&folders).await?;
        let process = processes.named(name)?;
        process.check_is_refused().await?;
        // As after a kill just before the end: only the mark tells.
        let identity = folders.path(name).join("RANGEDB");
        let mark = std::fs::read(&identity)?;
        ensure!(migrate(&folders, name).await?);
        std::fs::write(identity, mark)?;
        process.check_is_refused().await?;
        ensure!(migrate(&folders, name).await? && !migrate(&folders, name).await?);
    }
    Ok(())
}

#[tokio::test]
async fn migrate_leaves_wrong_used_and_current_folders_as_they_are() -> Result<()> {
    let folders = Folders::unpack("3b87a897-dev")?;
    let refusal = async |name: &str| {
        child::expect_refusal(CLI, &words(&["migrate", &folders.text(name)])).await
    };
    let before = files(&folders.path(""))?;
    for name in ["missing", "expected.json", "", "dev/node-1/engine"] {
        let line = refusal(name).await?;
        ensure!(line.contains("is not a data folder of RangeDB"), "{line}");
    }
    for name in ["dev", "dev/node-1", "dev/placement"] {
        ensure!(!migrate(&folders, name).await?);
    }
    ensure!(files(&folders.path(""))? == before, "a file was changed");
    let database = Database::open(&folders).await?;
    for name in ["dev", "dev/node-1", "dev/placement"] {
        let line = refusal(name).await?;
        ensure!(line.contains("is in use by another process"), "{line}");
    }
    database.finish()
}
