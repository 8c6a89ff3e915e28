//! The member's database: log, vote, state machine and received snapshots in one RocksDB, so that one synced batch can
//! change several of them atomically.
//!
//! Owns: files, tables, keys, and the encoding of rows. Must not know: the meaning of entries.
//! Invariants: every write is synced before it is reported as done; the log has no gaps; the `applied` row and the
//! metadata rows change in one batch.
//!
//! Tables: `log` (index, 8 bytes big-endian → entry as JSON), `raft` (the rows named below, JSON), and `metadata` (key
//! → revision, 8 bytes big-endian, then the value).

use super::types::{LogId, StorageError};
use crate::state::{StoreId, UnsupportedCommand};
use openraft::{AnyError, StorageIOError};
use rangedb_types::PlacementId;
use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DB, DBRecoveryMode, DEFAULT_COLUMN_FAMILY_NAME, Options,
    WriteBatch, WriteOptions,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(super) const VOTE: &str = "vote";
pub(super) const PURGED: &str = "purged";
pub(super) const APPLIED: &str = "applied";
pub(super) const STAGED_META: &str = "staged_meta";
pub(super) const STAGED_DATA: &str = "staged_data";
const OWNER: &str = "owner";

/// The folder of the database, in the data folder.
pub const DATABASE_DIR: &str = "consensus";
/// The size of a write buffer, and of the write-ahead log. After a full disk RocksDB waits for this much free space,
/// which is also enough to flush what the log holds.
pub const WRITE_BUFFER_BYTES: usize = 8 << 20;
/// RocksDB's default is 4 MiB, more than the manifest of so few files ever needs.
const MANIFEST_PREALLOCATION_BYTES: usize = 64 << 10;
/// Pause between two attempts to write while the disk is full. RocksDB recovers by itself.
const DISK_FULL_PAUSE: Duration = Duration::from_millis(50);

/// The database cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("the database of this member failed: {0}")]
    Database(#[from] rocksdb::Error),
    #[error(
        "the database in {path} cannot be opened: {source}; if another process has it, stop that one; if it is damaged, remove this member with `rangedb-cli admin placement remove` and add it again under a new id with an empty folder, or restore a backup if it is the only one"
    )]
    Open { path: String, source: rocksdb::Error },
    #[error(
        "the database in {path} is damaged: {source}; remove this member with `rangedb-cli admin placement remove` and add it again under a new id with an empty folder, or restore a backup if it is the only one"
    )]
    Damaged { path: String, source: Box<StoreError> },
    #[error("the row `{row}` of this member's database cannot be read: {why}")]
    Corrupt { row: String, why: String },
    #[error(
        "the database in {path} is gone, but the data folder has been part of a cluster: this member lost its data; remove it with `rangedb-cli admin placement remove` and add it again under a new id with an empty folder"
    )]
    Lost { path: String },
    #[error(
        "the database in {path} belongs to another data folder (store {found}); restore the right one"
    )]
    Foreign { path: String, found: StoreId },
    #[error(
        "entry {index} of placement's log cannot be applied, and this member stopped before it: {why}; its data is unchanged"
    )]
    UnsupportedCommand { index: u64, why: UnsupportedCommand },
    #[error("the log would have a gap: entry {next} after entry {last}")]
    Hole { last: u64, next: u64 },
    #[error("the database is closed")]
    Closed,
}

impl StoreError {
    /// Adds the path and advice to errors that were found while the database was opened.
    pub(super) fn at(self, path: &Path) -> Self {
        match self {
            Self::Database(_) | Self::Corrupt { .. } | Self::Hole { .. } => {
                Self::Damaged { path: path.display().to_string(), source: Box::new(self) }
            }
            other => other,
        }
    }
}

impl From<StoreError> for StorageError {
    fn from(error: StoreError) -> Self {
        StorageIOError::write(AnyError::new(&error)).into()
    }
}

/// The member and data folder that the database belongs to.
#[derive(Serialize, Deserialize)]
struct Owner {
    format: u32,
    id: PlacementId,
    store_id: StoreId,
}

const FORMAT: u32 = 1;

#[derive(Clone, Copy)]
pub(super) enum Table {
    Log,
    Raft,
    Metadata,
}

impl Table {
    const ALL: [Self; 3] = [Self::Log, Self::Raft, Self::Metadata];

    const fn name(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Raft => "raft",
            Self::Metadata => "metadata",
        }
    }
}

/// An open database; clones share it.
#[derive(Clone)]
pub(super) struct Store {
    db: Arc<DB>,
}

impl Store {
    /// Opens or creates the database. Blocks on the disk.
    ///
    /// `had_cluster` is true if the data folder has joined a cluster. The database is created before that, so if it is
    /// missing then the data is lost.
    pub(super) fn open(
        path: &Path,
        id: PlacementId,
        store_id: StoreId,
        had_cluster: bool,
    ) -> Result<Self, StoreError> {
        if had_cluster && !path.join("CURRENT").exists() {
            return Err(StoreError::Lost { path: path.display().to_string() });
        }
        // The unused default table is named too: the largest write buffer of all tables decides how much is
        // preallocated for the log, and how much space RocksDB waits for after a full disk.
        let names = Table::ALL.map(Table::name).into_iter().chain([DEFAULT_COLUMN_FAMILY_NAME]);
        let tables = names.map(|name| ColumnFamilyDescriptor::new(name, table_options()));
        let db = DB::open_cf_descriptors(&database_options(), path, tables)
            .map_err(|source| StoreError::Open { path: path.display().to_string(), source })?;
        let store = Self { db: Arc::new(db) };
        match store.get::<Owner>(OWNER)? {
            Some(owner) if owner.store_id != store_id => {
                Err(StoreError::Foreign { path: path.display().to_string(), found: owner.store_id })
            }
            Some(_) => Ok(store),
            None if had_cluster => Err(StoreError::Lost { path: path.display().to_string() }),
            None => {
                let mut batch = store.batch();
                batch.put(OWNER, &Owner { format: FORMAT, id, store_id });
                store.write(batch)?;
                Ok(store)
            }
        }
    }

    fn table(&self, table: Table) -> &ColumnFamily {
        self.db.cf_handle(table.name()).expect("all tables are created when the database is opened")
    }

    /// A row of the `raft` table.
    pub(super) fn get<T: DeserializeOwned>(&self, row: &str) -> Result<Option<T>, StoreError> {
        match self.get_raw(row)? {
            Some(bytes) => parse(row, &bytes).map(Some),
            None => Ok(None),
        }
    }

    pub(super) fn get_raw(&self, row: &str) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.db.get_cf(self.table(Table::Raft), row)?)
    }

    pub(super) fn batch(&self) -> Batch<'_> {
        Batch { store: self, batch: WriteBatch::default() }
    }

    /// Writes a batch and syncs it. Blocks on the disk; while that is full, it waits for free space
    /// (`docs/disk-states.md`).
    pub(super) fn write(&self, batch: Batch<'_>) -> Result<(), StoreError> {
        let mut options = WriteOptions::default();
        options.set_sync(true);
        let changes = batch.batch.data().to_vec();
        let mut next = batch.batch;
        let mut waits = false;
        loop {
            match self.db.write_opt(next, &options) {
                Err(error) if is_full(error.as_ref()) => {
                    if !std::mem::replace(&mut waits, true) {
                        tracing::warn!(%error, "the database waits for free disk space");
                    }
                    std::thread::sleep(DISK_FULL_PAUSE);
                    next = WriteBatch::from_data(&changes);
                }
                written => return Ok(written?),
            }
        }
    }

    /// Rows of a table from a key on, in key order, until `visit` returns false.
    pub(super) fn scan(
        &self,
        table: Table,
        from: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let mut rows = self.db.raw_iterator_cf(self.table(table));
        rows.seek(from);
        while let Some((key, value)) = rows.item() {
            if !visit(key, value)? {
                return Ok(());
            }
            rows.next();
        }
        Ok(rows.status()?)
    }

    /// The last row of a table.
    pub(super) fn last<T>(
        &self,
        table: Table,
        read: impl FnOnce(&[u8], &[u8]) -> Result<T, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        let mut rows = self.db.raw_iterator_cf(self.table(table));
        rows.seek_to_last();
        match rows.item() {
            Some((key, value)) => read(key, value).map(Some),
            None => Ok(rows.status().map(|()| None)?),
        }
    }

    /// Runs work that blocks on the disk on a thread for blocking tasks.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = self.clone();
        match tokio::task::spawn_blocking(move || work(&store)).await {
            Ok(result) => result,
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                Err(_) => Err(StoreError::Closed),
            },
        }
    }

    /// True if no other handle of the database exists.
    pub(super) fn is_last_handle(&self) -> bool {
        Arc::strong_count(&self.db) == 1
    }
}

/// Changes that become durable atomically.
pub(super) struct Batch<'a> {
    store: &'a Store,
    batch: WriteBatch,
}

impl Batch<'_> {
    pub(super) fn put(&mut self, row: &str, value: &impl Serialize) {
        self.put_raw(row, &to_json(value));
    }

    pub(super) fn put_raw(&mut self, row: &str, value: &[u8]) {
        self.batch.put_cf(self.store.table(Table::Raft), row, value);
    }

    pub(super) fn delete(&mut self, row: &str) {
        self.batch.delete_cf(self.store.table(Table::Raft), row);
    }

    pub(super) fn put_entry(&mut self, index: u64, entry: &impl Serialize) {
        self.batch.put_cf(self.store.table(Table::Log), index.to_be_bytes(), to_json(entry));
    }

    /// Removes the entries from `start` (inclusive) to `end` (exclusive).
    pub(super) fn delete_entries(&mut self, start: u64, end: u64) {
        let table = self.store.table(Table::Log);
        self.batch.delete_range_cf(table, start.to_be_bytes(), end.to_be_bytes());
    }

    pub(super) fn put_metadata(&mut self, key: &str, value: &str, revision: u64) {
        let mut row = Vec::with_capacity(8 + value.len());
        row.extend_from_slice(&revision.to_be_bytes());
        row.extend_from_slice(value.as_bytes());
        self.batch.put_cf(self.store.table(Table::Metadata), key, row);
    }

    pub(super) fn delete_metadata(&mut self, key: &str) {
        self.batch.delete_cf(self.store.table(Table::Metadata), key);
    }

    pub(super) fn clear_metadata(&mut self) {
        // All keys are UTF-8, which never contains this byte.
        self.batch.delete_range_cf(self.store.table(Table::Metadata), b"".as_slice(), &[0xff]);
    }
}

pub(super) fn parse<T: DeserializeOwned>(row: &str, bytes: &[u8]) -> Result<T, StoreError> {
    serde_json::from_slice(bytes)
        .map_err(|error| StoreError::Corrupt { row: row.to_owned(), why: error.to_string() })
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("plain records serialise")
}

/// The index in a key of the `log` table.
pub(super) fn index_of(key: &[u8]) -> Result<u64, StoreError> {
    key.try_into().map(u64::from_be_bytes).map_err(|_| StoreError::Corrupt {
        row: "log".to_owned(),
        why: "a key does not have 8 bytes".to_owned(),
    })
}

/// True if the log holds exactly this entry.
pub(super) fn has_entry(store: &Store, log_id: &LogId) -> Result<bool, StoreError> {
    let mut found = false;
    store.scan(Table::Log, &log_id.index.to_be_bytes(), |key, value| {
        if index_of(key)? == log_id.index {
            found = parse::<super::types::Entry>("log", value)?.log_id == *log_id;
        }
        Ok(false)
    })?;
    Ok(found)
}

/// True if nothing was written because the disk is full. After a failed sync the contents of the disk are unknown.
/// A used-up quota does not count: RocksDB never recovers from it.
fn is_full(words: &str) -> bool {
    let is_sync = words.contains("While fsync") || words.contains("While fdatasync");
    words.contains("No space left on device") && !is_sync
}

fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // Only a torn tail, as a crash leaves it, may be dropped; other damage must be detected. This is strict only as
    // long as WAL files are not recycled, which is the default.
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_paranoid_checks(true);
    options.set_max_total_wal_size(WRITE_BUFFER_BYTES as u64);
    options.set_manifest_preallocation_size(MANIFEST_PREALLOCATION_BYTES);
    options.set_keep_log_file_num(4);
    options.set_max_background_jobs(2);
    options
}

fn table_options() -> Options {
    let mut options = Options::default();
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_compression_type(rocksdb::DBCompressionType::Lz4);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_from_which_rocksdb_recovers_are_waited_out() {
        assert!(is_full("IO error: No space left on device: While appending to file: /d/4.log"));
        assert!(!is_full("IO error: No space left on device: While fdatasync: /d/4.log"));
        assert!(!is_full("IO error: While appending to file: /d/4.log: Disk quota exceeded"));
    }
}
