//! The member's database: log, vote, state machine and received snapshots in one RocksDB or B+tree file, so that one
//! synced batch can change several of them atomically.
//!
//! Invariants: every write is synced before it is reported as done; the log has no gaps; the `applied` row and the
//! metadata rows change in one batch.
//!
//! Tables: `log` (index, 8 bytes big-endian → entry as JSON), `raft` (the rows named below, JSON), and `metadata` (key
//! → revision, 8 bytes big-endian, then the value).

mod btree;
#[cfg(feature = "rocksdb")]
mod rocks;
#[cfg(feature = "rocksdb")]
mod wal_check;

use super::types::{LogId, StorageError};
use super::write_times::WriteTimes;
use crate::consensus::engine::Engine;
use crate::state::{BrokenInvariant, StoreId, UnsupportedCommand};
use openraft::{AnyError, StorageIOError};
use rangedb_host::{blocking, supplied_store};
use rangedb_service::DataDir;
use rangedb_service::advice::REPLACE_MEMBER;
use rangedb_service::encryption::Keyring;
use rangedb_types::PlacementId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;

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

/// The database cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("the database of this member failed: {0}")]
    Database(#[from] DatabaseError),
    #[error(
        "the database in {path} cannot be opened: {source}; if it is damaged, not in use, {REPLACE_MEMBER}"
    )]
    Open { path: String, source: DatabaseError },
    #[error("the database in {path} is damaged: {source}; {REPLACE_MEMBER}")]
    Damaged { path: String, source: Box<StoreError> },
    #[error("the row `{row}` of this member's database cannot be read: {why}")]
    Corrupt { row: String, why: String },
    #[error(
        "the database in {path} is gone, but the data folder has been part of a cluster: this member lost its data; {REPLACE_MEMBER}"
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
    #[error(
        "entry {index} of placement's log would break an invariant, and this member stopped before it: {why}; its data is unchanged"
    )]
    BrokenInvariant { index: u64, why: BrokenInvariant },
    #[error("the log would have a gap: entry {next} after entry {last}")]
    Hole { last: u64, next: u64 },
    #[error("the database is closed")]
    Closed,
    #[error("{}", crate::consensus::engine::NO_ROCKSDB)]
    NoRocksDb,
}

/// An error of RocksDB or redb.
pub type DatabaseError = Box<dyn std::error::Error + Send + Sync>;

/// How the database is stored.
#[derive(Clone, Default)]
pub(crate) struct StoreOptions {
    pub(crate) engine: Engine,
    pub(crate) keyring: Option<Keyring>,
}

impl StoreOptions {
    /// Those with which a data folder was created.
    pub(crate) fn of(data_dir: &DataDir) -> Self {
        let is_btree = data_dir.storage().engine == Engine::BTree.to_string();
        let engine = if is_btree { Engine::BTree } else { Engine::RocksDb };
        Self { engine, keyring: data_dir.keyring().cloned() }
    }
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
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

/// A key and its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// A change of one table. `start` is inclusive, `end` exclusive.
pub enum Change {
    Put { key: Vec<u8>, value: Vec<u8> },
    Delete { key: Vec<u8> },
    DeleteSpan { start: Vec<u8>, end: Vec<u8> },
}

/// The tables in the files of one engine. All calls block on the disk.
///
/// A host may supply a `Box<dyn Database>` for [`DATABASE_DIR`] in the member's data folder.
pub trait Database: Send + Sync {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, DatabaseError>;

    /// Makes the changes durable atomically, in their order. Waits while the disk is full.
    fn write(&self, changes: &[(Table, Change)]) -> Result<(), DatabaseError>;

    /// Visits the rows from a key on, in key order, until `visit` returns false.
    fn scan(
        &self,
        table: Table,
        from: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), DatabaseError>;

    fn last(&self, table: Table) -> Result<Option<Row>, DatabaseError>;
}

/// An open database; clones share it.
#[derive(Clone)]
pub(super) struct Store {
    db: Arc<dyn Database>,
    pub(super) write_times: Arc<WriteTimes>,
}

impl Store {
    /// Opens or creates the database. Blocks on the disk.
    ///
    /// `had_cluster` is true if the data folder has joined a cluster. The database is created before that, so if it is
    /// missing then the data is lost.
    pub(super) fn open(
        path: &Path,
        options: &StoreOptions,
        id: PlacementId,
        store_id: StoreId,
        had_cluster: bool,
    ) -> Result<Self, StoreError> {
        let db = match supplied_store::<Box<dyn Database>>(path) {
            Some(supplied) => supplied.into(),
            None => open_on_disk(path, options, had_cluster)?,
        };
        let store = Self { db, write_times: Arc::default() };
        match store.get::<Owner>(OWNER)? {
            Some(owner) if owner.store_id != store_id => {
                Err(StoreError::Foreign { path: path.display().to_string(), found: owner.store_id })
            }
            Some(_) => Ok(store),
            None if had_cluster => Err(StoreError::Lost { path: path.display().to_string() }),
            None => {
                let mut batch = Batch::default();
                batch.put(OWNER, &Owner { format: FORMAT, id, store_id });
                store.write(batch)?;
                Ok(store)
            }
        }
    }

    /// A row of the `raft` table.
    pub(super) fn get<T: DeserializeOwned>(&self, row: &str) -> Result<Option<T>, StoreError> {
        self.get_raw(row)?.map(|bytes| parse(row, &bytes)).transpose()
    }

    pub(super) fn get_raw(&self, row: &str) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.db.get(Table::Raft, row.as_bytes())?)
    }

    /// Writes a batch and syncs it. Blocks on the disk; while that is full, it waits for free space
    /// (`docs/internals/disk-states.md`).
    pub(super) fn write(&self, batch: Batch) -> Result<(), StoreError> {
        Ok(self.write_times.measure(|| self.db.write(&batch.changes))?)
    }

    /// Makes a synced write that changes nothing.
    pub(super) fn rewrite_owner(&self) -> Result<(), StoreError> {
        let Some(owner) = self.get_raw(OWNER)? else { return Ok(()) };
        let mut batch = Batch::default();
        batch.put_raw(OWNER, &owner);
        self.write(batch)
    }

    /// Rows of a table from a key on, in key order, until `visit` returns false.
    pub(super) fn scan(
        &self,
        table: Table,
        from: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let mut visited = Ok(true);
        self.db.scan(table, from, &mut |key: &[u8], value: &[u8]| {
            visited = visit(key, value);
            matches!(visited, Ok(true))
        })?;
        visited.map(drop)
    }

    pub(super) fn last_entry(&self) -> Result<Option<super::types::Entry>, StoreError> {
        self.db.last(Table::Log)?.map(|(_, value)| parse("log", &value)).transpose()
    }

    /// Runs work that blocks on the disk on a thread for blocking tasks.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = self.clone();
        blocking(move || work(&store)).await
    }

    /// True if no other handle of the database exists.
    pub(super) fn is_last_handle(&self) -> bool {
        Arc::strong_count(&self.db) == 1
    }
}

fn open_on_disk(
    path: &Path,
    options: &StoreOptions,
    had_cluster: bool,
) -> Result<Arc<dyn Database>, StoreError> {
    if had_cluster && !path.join(options.engine.marker_file()).exists() {
        return Err(StoreError::Lost { path: path.display().to_string() });
    }
    let failed = |source| StoreError::Open { path: path.display().to_string(), source };
    let keyring = options.keyring.as_ref();
    let db: Arc<dyn Database> = match options.engine {
        #[cfg(feature = "rocksdb")]
        Engine::RocksDb => Arc::new(rocks::Rocks::open(path, keyring).map_err(failed)?),
        #[cfg(not(feature = "rocksdb"))]
        Engine::RocksDb => return Err(StoreError::NoRocksDb),
        Engine::BTree => Arc::new(btree::BTree::open(path, keyring).map_err(failed)?),
    };
    Ok(db)
}

/// Changes that become durable atomically.
#[derive(Default)]
pub(super) struct Batch {
    changes: Vec<(Table, Change)>,
}

impl Batch {
    pub(super) fn put(&mut self, row: &str, value: &impl Serialize) {
        self.changes.push((Table::Raft, Change::Put { key: row.into(), value: to_json(value) }));
    }

    pub(super) fn put_raw(&mut self, row: &str, value: &[u8]) {
        self.changes.push((Table::Raft, Change::Put { key: row.into(), value: value.to_vec() }));
    }

    pub(super) fn delete(&mut self, row: &str) {
        self.changes.push((Table::Raft, Change::Delete { key: row.into() }));
    }

    pub(super) fn put_entry(&mut self, index: u64, entry: &impl Serialize) {
        let key = index.to_be_bytes().to_vec();
        self.changes.push((Table::Log, Change::Put { key, value: to_json(entry) }));
    }

    /// Removes the entries from `start` (inclusive) to `end` (exclusive).
    pub(super) fn delete_entries(&mut self, start: u64, end: u64) {
        let (start, end) = (start.to_be_bytes().to_vec(), end.to_be_bytes().to_vec());
        self.changes.push((Table::Log, Change::DeleteSpan { start, end }));
    }

    pub(super) fn put_metadata(&mut self, key: &str, value: &str, revision: u64) {
        let value = [revision.to_be_bytes().as_slice(), value.as_bytes()].concat();
        self.changes.push((Table::Metadata, Change::Put { key: key.into(), value }));
    }

    pub(super) fn delete_metadata(&mut self, key: &str) {
        self.changes.push((Table::Metadata, Change::Delete { key: key.into() }));
    }

    pub(super) fn clear_metadata(&mut self) {
        // All keys are UTF-8, which never contains this byte.
        let everything = Change::DeleteSpan { start: Vec::new(), end: vec![0xff] };
        self.changes.push((Table::Metadata, everything));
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
