//! Every archive opens whole: after `migrate`, and again after finalising and a restart. That of a cluster also opens
//! without one of its machines.

use super::archive::{self, Folders, Layout};
use super::database::Database;
use super::processes::{LIMIT, Processes, cli, migrate};
use super::{contents, second_level, stored};
use anyhow::{Result, ensure};
use rangedb_tests::{rounds, seed, wait};
use rangedb_types::{FeatureLevel, SupportedLevels, Timestamp};

const NEWEST: FeatureLevel = SupportedLevels::THIS_RELEASE.max;

/// Makes a module of tests for each archive, so that they run side by side and can be selected.
macro_rules! archives {
    (dev { $($dev:ident)* } clusters { $($cluster:ident)* }) => {
        const DEV: &[&str] = &[$(stringify!($dev)),*];
        const CLUSTERS: &[&str] = &[$(stringify!($cluster)),*];

        $(mod $dev {
            #[tokio::test]
            async fn opens_whole() -> anyhow::Result<()> {
                super::check_whole(&super::name_of(stringify!($dev))).await
            }
        })*

        $(mod $cluster {
            #[tokio::test]
            async fn opens_whole() -> anyhow::Result<()> {
                super::check_whole(&super::name_of(stringify!($cluster))).await
            }

            #[tokio::test]
            async fn opens_with_one_node_missing() -> anyhow::Result<()> {
                super::check_each_missing(&super::name_of(stringify!($cluster))).await
            }
        })*
    };
}

archives! {
    dev {
        of_cc3cb9c_dev of_cc3cb9c_refused_dev
        of_c098985_dev
        of_49b7c6a0_dev of_49b7c6a0_btree of_49b7c6a0_memory of_49b7c6a0_encrypted of_49b7c6a0_encrypted_btree
        of_e2105349_dev of_e2105349_btree of_e2105349_memory of_e2105349_encrypted of_e2105349_encrypted_btree
        of_62275bce_dev of_62275bce_btree of_62275bce_memory of_62275bce_encrypted of_62275bce_encrypted_btree
        of_62275bce_ingestion
        of_3b87a897_dev of_3b87a897_btree of_3b87a897_memory of_3b87a897_encrypted of_3b87a897_encrypted_btree
        of_3b87a897_ingestion
    }
    clusters {
        of_cc3cb9c_cluster of_cc3cb9c_refused_cluster
        of_c098985_cluster
        of_49b7c6a0_cluster
        of_e2105349_cluster of_e2105349_servers of_e2105349_unapplied_cluster
        of_62275bce_cluster of_62275bce_servers
        of_3b87a897_cluster of_3b87a897_servers
    }
}

/// The archive of a module.
fn name_of(module: &str) -> String {
    module.trim_start_matches("of_").replace('_', "-")
}

#[test]
fn every_archive_is_listed() -> Result<()> {
    assert_eq!(archive::names()?, DEV.iter().chain(CLUSTERS).map(|it| name_of(it)).collect());
    for name in DEV.iter().map(|it| name_of(it)) {
        ensure!(Folders::unpack(&name)?.layout() == Layout::Dev, "{name} is that of a cluster");
    }
    Ok(())
}

async fn check_whole(archive: &str) -> Result<()> {
    // The tests read a copy, so that the programs are the first to open the other one.
    let copy = Folders::unpack(archive)?;
    for name in copy.data_dirs() {
        assert_eq!(migrate(&copy, name).await?, copy.is_below_floor(), "{name}");
        ensure!(!migrate(&copy, name).await?, "{name} was migrated twice");
    }
    stored::check(&copy)?;

    let mut folders = Folders::unpack(archive)?;
    let mut processes = Processes::of(&folders).await?;
    if folders.layout() != Layout::Dev {
        for name in folders.data_dirs() {
            migrate_if_refused(&folders, &mut processes, name).await?;
        }
    } else if folders.is_below_floor() {
        // `dev` raises the other one by itself.
        let database = Database::open(&copy).await?;
        contents::compare(&database, &copy.expected, FeatureLevel::FLOOR).await?;
        database.finish()?;
    }
    check_upgrade(Database::start(processes).await?, &mut folders).await?;
    match copy.expected.backup_version {
        Some(version) => check_restore(copy, version).await,
        None => Ok(()),
    }
}

/// A folder below the floor must be refused until it is migrated.
async fn migrate_if_refused(
    folders: &Folders,
    processes: &mut Processes,
    name: &str,
) -> Result<()> {
    if folders.is_below_floor() {
        processes.named(name)?.check_is_refused().await?;
        ensure!(migrate(folders, name).await?, "{name} was not migrated");
    }
    Ok(())
}

/// Compares and writes at the floor, and again after finalising and a restart.
pub async fn check_upgrade(database: Database, folders: &mut Folders) -> Result<()> {
    let replicas = if folders.layout() == Layout::Dev { 1 } else { 3 };
    let expected = &mut folders.expected;
    // Before the intents are resolved, which would hide a difference between the replicas.
    contents::verify_replicas(&database.client, expected, replicas).await?;
    contents::compare(&database, expected, FeatureLevel::FLOOR).await?;
    contents::write(&database, expected).await?;
    database.finalise(NEWEST).await?;

    let database = database.restart().await?;
    contents::compare(&database, expected, NEWEST).await?;
    contents::write(&database, expected).await?;
    second_level::promote_link(&database, expected).await?;
    contents::verify_replicas(&database.client, expected, replicas).await?;
    database.finish()?;
    stored::compare_members(folders)
}

/// The seed chooses the machine that is missing. With three rounds each has its turn.
async fn check_each_missing(archive: &str) -> Result<()> {
    for number in ["1", "2", "3"].iter().cycle().skip(usize::try_from(seed() % 3)?).take(rounds(1))
    {
        eprintln!("without machine {number}");
        check_missing(archive, number).await?;
    }
    Ok(())
}

/// A machine has the server, or the node and the member, with its number. It is migrated only when it returns.
async fn check_missing(archive: &str, number: &str) -> Result<()> {
    let mut folders = Folders::unpack(archive)?;
    let mut processes = Processes::of(&folders).await?;
    let (missing, present): (Vec<_>, Vec<_>) =
        folders.data_dirs().into_iter().partition(|name| name.ends_with(number));
    for name in present {
        migrate(&folders, name).await?;
    }
    for process in processes.all.iter_mut().filter(|it| !missing.contains(&it.name)) {
        process.start()?;
    }
    let mut database = Database::connect(processes).await?;
    contents::compare(&database, &folders.expected, FeatureLevel::FLOOR).await?;
    contents::write(&database, &mut folders.expected).await?;

    for name in missing {
        migrate_if_refused(&folders, &mut database.processes, name).await?;
        database.processes.named(name)?.start()?;
    }
    check_upgrade(database, &mut folders).await
}

/// Restores the backup of an archive into a new database.
async fn check_restore(mut folders: Folders, version: u64) -> Result<()> {
    if folders.path("dev").exists() {
        std::fs::remove_dir_all(folders.path("dev"))?;
    }
    let (expected, database) =
        (&folders.expected, Database::start(Processes::dev(&folders)?).await?);
    let (location, key) = (folders.text("backups"), folders.text("backup.key"));
    let source = [location.as_str(), "--key-file", &key];
    let backup = ["--endpoints", &database.address, "--timeout", "60s", "admin", "backup"];
    cli(&[&backup[..], &["verify"], &source].concat()).await?;
    if let Some(store) = &expected.etcd {
        // `dev` has created an empty one.
        let remove =
            ["--endpoints", &database.address, "admin", "etcd", "remove", &store.prefix, "--yes"];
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
    second_level::check_writes(&database, &mut folders.expected).await?;
    database.finish()
}
