//! Folders of cc3cb9c, the release before feature levels, are recognised and converted. Those named `refused` were
//! given to the programs of c098985 once.

use super::archive::{Folders, MEMBERS, NODES, files};
use super::database::{CLI, Database, LIMIT, NODE, PLACEMENT, cli, listening, words};
use super::{contents, stored};
use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use rangedb_service::data_dir::is_half_migrated;
use rangedb_tests::child::{self, Child};
use rangedb_tests::{ports, rounds, seed};
use std::time::{Duration, Instant};

/// How often `migrate` is killed in one folder.
const KILLS: usize = 3;
/// On a busy machine a run may end before it is killed.
const ATTEMPTS_MAX: usize = 50;

/// Returns true if there was something to do.
async fn migrate(folders: &Folders, name: &str) -> Result<bool> {
    let output = cli(&["migrate", &folders.text(name)]).await?;
    let is_migrated = output.stdout.starts_with("migrated ");
    ensure!(is_migrated || output.stdout.starts_with("nothing to do: "), "{output:?}");
    Ok(is_migrated)
}

/// Starts the server of a folder, which must name the command and change nothing.
async fn check_is_refused(folders: &Folders, name: &str) -> Result<()> {
    let (folder, before) = (folders.text(name), files(&folders.path(name))?);
    let unused = ports::free_address()?;
    let (program, more) = match name {
        "dev" => (CLI, vec!["dev", "--data-dir", &folder]),
        _ if name.contains("node") => (NODE, vec!["--data-dir", &folder, "--placement", &unused]),
        _ => (PLACEMENT, vec!["--data-dir", &folder]),
    };
    let output = child::run(program, &listening(&ports::free_address()?, &more)?, LIMIT).await?;
    let last_line = output.stderr.lines().last().unwrap_or_default();
    ensure!(output.code.is_some_and(|code| code != 0), "{output:?}");
    ensure!(last_line.ends_with(&format!("`rangedb-cli migrate {folder}`")), "{output:?}");
    ensure!(!output.stderr.contains("damage"), "{output:?}");
    ensure!(files(&folders.path(name))? == before, "{name} was changed");
    Ok(())
}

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

async fn timed_migrate(folders: &Folders, name: &str) -> Result<Duration> {
    let start = Instant::now();
    ensure!(migrate(folders, name).await?);
    Ok(start.elapsed())
}

#[tokio::test]
async fn servers_name_migrate_and_change_nothing() -> Result<()> {
    for release in ["cc3cb9c", "cc3cb9c-refused"] {
        check_is_refused(&Folders::unpack(&format!("{release}-dev"))?, "dev").await?;
        let folders = Folders::unpack(&format!("{release}-cluster"))?;
        for name in [NODES, MEMBERS].concat() {
            check_is_refused(&folders, name).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_dev_folder_of_cc3cb9c_opens_whole_after_migrate() -> Result<()> {
    let copy = Folders::unpack("cc3cb9c-dev")?;
    ensure!(migrate(&copy, "dev").await?);
    stored::check_versions(&copy.path("dev/node-1"), &copy.expected)?;
    let folders = Folders::unpack("cc3cb9c-dev")?;
    // One part is not enough.
    ensure!(migrate(&folders, "dev/placement").await?);
    check_is_refused(&folders, "dev").await?;
    ensure!(migrate(&folders, "dev").await?);
    contents::check(Database::dev(&folders).await?, &folders.expected, 1).await?;
    ensure!(!migrate(&folders, "dev").await?);
    Ok(())
}

#[tokio::test]
async fn the_killed_cluster_of_cc3cb9c_opens_whole_after_migrate() -> Result<()> {
    let (folders, copy) =
        (Folders::unpack("cc3cb9c-cluster")?, Folders::unpack("cc3cb9c-cluster")?);
    for name in NODES {
        ensure!(migrate(&copy, name).await?);
    }
    stored::check_versions(&copy.path("node-1"), &copy.expected)?;
    stored::check_open_work(&copy)?;
    for name in [NODES, MEMBERS].concat() {
        ensure!(migrate(&folders, name).await?);
    }
    contents::check(Database::cluster(&folders).await?, &folders.expected, 3).await
}

#[tokio::test]
async fn refused_folders_open_whole_after_a_migrate_that_was_killed_at_random() -> Result<()> {
    let mut random = StdRng::seed_from_u64(seed());
    let time = timed_migrate(&Folders::unpack("cc3cb9c-refused-dev")?, "dev").await?;
    let folders = Folders::unpack("cc3cb9c-refused-dev")?;
    migrate_with_kills(&folders, "dev", time, &mut random).await?;
    contents::check(Database::dev(&folders).await?, &folders.expected, 1).await?;

    let time = timed_migrate(&Folders::unpack("cc3cb9c-refused-cluster")?, "node-1").await?;
    let folders = Folders::unpack("cc3cb9c-refused-cluster")?;
    for name in [NODES, MEMBERS].concat() {
        migrate_with_kills(&folders, name, time, &mut random).await?;
    }
    contents::check(Database::cluster(&folders).await?, &folders.expected, 3).await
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
    for (archive, name, marked) in [
        ("cc3cb9c-dev", "dev", "dev/node-1"),
        ("cc3cb9c-cluster", "node-1", "node-1"),
        ("cc3cb9c-cluster", "placement-1", "placement-1"),
    ] {
        let mut attempts = 0;
        let folders = loop {
            let folders = Folders::unpack(archive)?;
            kill_migrate(&folders, name, Some(marked), Duration::ZERO)?;
            if is_half_migrated(&folders.path(marked)) {
                break folders;
            }
            attempts += 1;
            ensure!(attempts < ATTEMPTS_MAX, "{name} was never found half-migrated");
        };
        check_is_refused(&folders, name).await?;
        // As after a kill just before the end: only the mark tells.
        let identity = folders.path(marked).join("RANGEDB");
        let mark = std::fs::read(&identity)?;
        ensure!(migrate(&folders, name).await?);
        std::fs::write(identity, mark)?;
        check_is_refused(&folders, name).await?;
        ensure!(migrate(&folders, name).await? && !migrate(&folders, name).await?);
    }
    Ok(())
}

#[tokio::test]
async fn migrate_leaves_wrong_used_and_current_folders_as_they_are() -> Result<()> {
    let folders = Folders::unpack("c098985-dev")?;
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
    let database = Database::dev(&folders).await?;
    for name in ["dev", "dev/node-1", "dev/placement"] {
        let line = refusal(name).await?;
        ensure!(line.contains("is in use by another process"), "{line}");
    }
    database.finish()
}
