//! Converts the records of the release before feature levels to those of level 1.
//!
//! Only this module reads the old records. Invariants:
//! * Nothing is converted before all old records of the folder were read and found convertible.
//! * A folder is marked before its first record changes, and until its last one is on disk. No release serves it then.
//! * Every step is atomic and synced, and shows in the stored data whether it is done. A new run does the missing ones.
//! * A record has the same new bytes wherever it is stored, so replicas that are converted separately stay equal.

mod database;
mod node;
mod placement;
mod space;

use crate::MigrateError;
use crate::folder::{DataFolder, Kind};
use database::Database;
use std::fmt::Display;
use std::path::Path;

/// What a pass over a folder does with the converted records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pass {
    /// Drops them. The old release can still use the folder afterwards.
    Check,
    Write,
}

/// Why the records of a folder were not converted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConvertError {
    #[error(transparent)]
    Database(#[from] rocksdb::Error),
    #[error(transparent)]
    Log(#[from] rangedb_raft_log::LogError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("{record} cannot be read ({why})")]
    Record { record: String, why: String },
}

impl ConvertError {
    pub(crate) fn record(record: impl Display, why: impl Display) -> Self {
        Self::Record { record: record.to_string(), why: why.to_string() }
    }
}

/// Converts those of the folders below `path` that have old records, and leaves them marked.
pub(crate) fn convert_old_records(path: &Path, folders: &[DataFolder]) -> Result<(), MigrateError> {
    let folders: Vec<_> = folders.iter().filter(|folder| has_old_records(folder)).collect();
    if folders.is_empty() {
        return Ok(());
    }
    let disk = rangedb_service::disk::space(path);
    let disk = disk.map_err(|source| MigrateError::Io { path: path.to_owned(), source })?;
    space::check(path, disk.free_bytes)?;
    folders.iter().try_for_each(|folder| convert(folder, Pass::Check))?;
    // All first, so that no part of a `dev` folder looks usable to the old release while another one is converted.
    folders.iter().try_for_each(|folder| folder.mark())?;
    folders.iter().try_for_each(|folder| convert(folder, Pass::Write))
}

/// A later release may have written its identity into an old folder, before it failed to read the records.
fn has_old_records(folder: &DataFolder) -> bool {
    let is_recognised = || match folder.kind {
        Kind::StorageNode => rangedb_engine::has_old_format(&folder.path.join(node::ENGINE_DIR)),
        Kind::Placement => placement::has_old_records(&folder.path),
    };
    folder.has_unconverted_identity() || (folder.uses_plain_rocksdb() && is_recognised())
}

fn convert(folder: &DataFolder, pass: Pass) -> Result<(), MigrateError> {
    match folder.kind {
        Kind::StorageNode => node::convert(&folder.path, pass),
        Kind::Placement => placement::convert(&folder.path, pass),
    }
    .map_err(|source| MigrateError::Convert { path: folder.path.clone(), source: source.into() })
}
