//! RocksDB alone on a full disk, at the moment at which it starts a new log (`docs/internals/disk-states.md`).

use anyhow::{Result, ensure};
use rangedb_encryption::Keyring;
use rangedb_engine::{
    Durability, Engine, EngineError, EngineKind, EngineSettings, Family, WriteBatch,
};
use rangedb_tests::small_disk::SmallDisk;
use rangedb_tests::wait;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::{JoinHandle, spawn_blocking};

const DISK_BYTES: u64 = 128 << 20;
const LIMIT: Duration = Duration::from_secs(60);

struct SmallEngine {
    engine: Arc<dyn Engine>,
    settings: EngineSettings,
    disk: SmallDisk,
    folder: TempDir,
}

impl SmallEngine {
    /// The engine has the key `before`.
    async fn open(keyring: Option<Keyring>) -> Result<Option<Self>> {
        let folder = tempfile::tempdir()?;
        let Some(mut disks) = SmallDisk::mount_all([folder.path()], DISK_BYTES)? else {
            return Ok(None);
        };
        let settings =
            EngineSettings { keyring, write_buffer_bytes: 1 << 20, ..EngineSettings::default() };
        let engine =
            rangedb_engine::open(EngineKind::RocksDb, &folder.path().join("engine"), &settings)?;
        let small = Self { engine, settings, disk: disks.remove(0), folder };
        small.put("before").await??;
        Ok(Some(small))
    }

    fn put(&self, key: &'static str) -> JoinHandle<rangedb_engine::Result<()>> {
        let (engine, mut batch) = (Arc::clone(&self.engine), WriteBatch::new());
        batch.put(Family::Lock, key.as_bytes(), &[7; 100]);
        spawn_blocking(move || engine.write(&batch, Durability::Synced))
    }

    /// Makes RocksDB start a log, and frees the disk while a write of the key `after` waits. Returns its result.
    async fn start_log_and_free_disk(&self) -> Result<rangedb_engine::Result<()>> {
        ensure!(self.engine.flush().is_err(), "the disk is not full");
        let write = self.put("after");
        wait::until("the write waits", LIMIT, async || {
            ensure!(self.engine.full_disk_retries() > 0);
            Ok(())
        })
        .await?;
        self.disk.delete_other_data()?;
        Ok(write.await?)
    }

    fn check_after_restart(self, keys: &[&str]) -> Result<()> {
        let Self { engine, settings, disk, folder } = self;
        drop(engine);
        let engine =
            rangedb_engine::open(EngineKind::RocksDb, &folder.path().join("engine"), &settings)?;
        for key in keys {
            ensure!(engine.get(Family::Lock, key.as_bytes())?.is_some(), "{key} is lost");
        }
        drop((engine, disk));
        Ok(())
    }
}

/// Regression: RocksDB refused all further writes, and the replicas of the node silently applied nothing.
#[tokio::test(flavor = "multi_thread")]
async fn writes_resume_after_a_log_was_started_on_a_full_disk() -> Result<()> {
    let check = async |keyring| {
        let Some(small) = SmallEngine::open(keyring).await? else { return Ok(()) };
        small.disk.fill_to_the_last_byte()?;
        small.start_log_and_free_disk().await??;
        small.check_after_restart(&["before", "after"])
    };
    tokio::try_join!(check(None), check(Some(Keyring::random())))?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_got_no_inode_is_an_error_that_asks_for_a_restart() -> Result<()> {
    let Some(small) = SmallEngine::open(None).await? else { return Ok(()) };
    // The restart needs more inodes than that of the other data.
    let spare = (0..32).map(|_| tempfile::tempdir_in(small.folder.path()));
    let spare = spare.collect::<Result<Vec<_>, _>>()?;
    small.disk.use_up_inodes()?;
    let error = small.start_log_and_free_disk().await?.expect_err("RocksDB has resumed");
    ensure!(matches!(error, EngineError::NotResumed { .. }), "{error}");
    ensure!(error.to_string().contains("start the process again"), "{error}");
    drop(spare);
    small.check_after_restart(&["before"])
}
