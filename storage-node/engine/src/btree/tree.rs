//! The open database, which an engine shares with its snapshots and loaders.
//!
//! This module commits changes, and records damage. Invariant: every durable commit stores the footprint of its data.

use super::open::{STATE, convert};
use super::space::Footprint;
use super::write;
use crate::{Durability, EngineDamage, EngineError, Result, WriteBatch};
use parking_lot::Mutex;
use rangedb_page_file::{FileStatus, PageFileError, isolate_damage};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// Exists once damage was found, and describes it. A page cannot be repaired, so the next start must know.
const DAMAGE_FILE: &str = "DAMAGED";

pub(super) struct Tree {
    /// The engine's folder.
    pub path: PathBuf,
    pub database: redb::Database,
    pub status: Arc<FileStatus>,
    /// Seeks and steps of iterators that have ended.
    pub iterator_moves: AtomicU64,
    /// Held during a commit. It is fair, so that a stream of writes does not keep a sync waiting.
    writer: Mutex<Writer>,
    /// Changed only by the holder of `writer`. It has its own lock, because a commit may wait for disk space.
    footprint: Mutex<Footprint>,
    damage: Mutex<EngineDamage>,
}

#[derive(Default)]
struct Writer {
    has_unsynced_commits: bool,
    is_closed: bool,
}

impl Tree {
    pub(super) fn new(
        path: &Path,
        database: redb::Database,
        status: Arc<FileStatus>,
        footprint: Footprint,
    ) -> Self {
        let described = std::fs::read(path.join(DAMAGE_FILE)).ok();
        let unrepairable = described.map(|text| {
            let text = String::from_utf8_lossy(&text);
            text.chars().filter(|it| !it.is_control()).take(500).collect::<String>()
        });
        Self {
            path: path.to_owned(),
            database,
            status,
            iterator_moves: AtomicU64::new(0),
            writer: Mutex::default(),
            footprint: Mutex::new(footprint),
            damage: Mutex::new(EngineDamage { unrepairable, ..EngineDamage::default() }),
        }
    }

    pub(super) fn footprint(&self) -> Footprint {
        *self.footprint.lock()
    }

    pub(super) fn damage(&self) -> EngineDamage {
        self.damage.lock().clone()
    }

    /// Runs calls of a read transaction.
    pub(super) fn read<T>(&self, read: impl FnOnce() -> Result<T, redb::Error>) -> Result<T> {
        match isolate_damage(read) {
            Ok(Ok(found)) => Ok(found),
            Ok(Err(error)) => Err(self.record(self.status.explain(error))),
            Err(damage) => Err(self.record(damage)),
        }
    }

    pub(super) fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        let mut writer = self.writer.lock();
        let must_sync = durability == Durability::Synced && writer.has_unsynced_commits;
        if batch.is_empty() && !must_sync && !writer.is_closed {
            return Ok(());
        }
        self.commit(&mut writer, batch, durability)
    }

    /// Commits even if nothing has changed: only a durable commit frees the pages that snapshots have kept.
    pub(super) fn flush(&self) -> Result<()> {
        self.commit(&mut self.writer.lock(), &WriteBatch::new(), Durability::Synced)
    }

    pub(super) fn close(&self) -> Result<()> {
        self.status.wait_when_full(false);
        let mut writer = self.writer.lock();
        let mut synced = Ok(());
        if writer.has_unsynced_commits && !writer.is_closed {
            synced = self.commit(&mut writer, &WriteBatch::new(), Durability::Synced);
        }
        writer.is_closed = true;
        synced
    }

    fn commit(
        &self,
        writer: &mut Writer,
        batch: &WriteBatch,
        durability: Durability,
    ) -> Result<()> {
        if writer.is_closed {
            return Err(EngineError::Closed);
        }
        let commit = || -> Result<Footprint, redb::Error> {
            let mut transaction = self.database.begin_write()?;
            let footprint = write::apply(&transaction, batch, self.footprint())?;
            match durability {
                Durability::Buffered => transaction.set_durability(redb::Durability::None)?,
                Durability::Synced => {
                    footprint.store(&mut transaction.open_table(STATE)?)?;
                    transaction.set_quick_repair(true);
                }
            }
            transaction.commit()?;
            Ok(footprint)
        };
        let footprint = commit().map_err(|error| self.record(self.status.explain(error)))?;
        *self.footprint.lock() = footprint;
        writer.has_unsynced_commits = durability == Durability::Buffered;
        Ok(())
    }

    /// Converts an error, and records it if it is damage.
    fn record(&self, error: PageFileError) -> EngineError {
        let error = convert(&self.path, error);
        let EngineError::Corruption { detail } = &error else { return error };
        let mut damage = self.damage.lock();
        damage.errors += 1;
        damage.last_error.clone_from(detail);
        if damage.unrepairable.is_none() {
            damage.unrepairable = Some(detail.clone());
            drop(damage);
            // Without the file, the next read of the page finds the damage again.
            let _ = std::fs::write(self.path.join(DAMAGE_FILE), format!("{detail}\n"));
        }
        error
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        // redb would make the last commits durable without their footprint. Only `Engine::close` reports errors.
        let _ = self.close();
    }
}
