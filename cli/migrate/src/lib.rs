//! Converts data folders of the release before feature levels to feature level 1: see `docs/operate/migration.md`.
//!
//! Only this crate reads the old records; servers just recognise such folders. Invariants:
//! * Nothing is converted before all old records of the folder were read and found convertible.
//! * A folder is marked before its first record changes, and until its last one is on disk. No release serves it then.
//! * Every step is atomic and synced, and shows in the stored data whether it is done. A new run does the missing ones.
//! * A record has the same new bytes wherever it is stored, so replicas that are converted separately stay equal.

mod database;
mod error;
mod folder;
mod node;
mod placement;
mod space;

pub use error::MigrateError;

use folder::{DataFolder, Kind};
use std::path::{Path, PathBuf};

/// What a pass over a folder does with the converted records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    /// Drops them. The old release can still use the folder afterwards.
    Check,
    Write,
}

/// True if [`migrate`] has something to do in this folder. Changes no file, and blocks on the disk.
pub fn needs_migration(path: &Path) -> bool {
    let folders = folder::data_folders(path).unwrap_or_default();
    folders.iter().any(|path| folder::is_old(path))
}

/// Converts the folder of a stopped storage node, placement member or `dev`. Returns the data folders that it
/// converted: none if all have today's format. Blocks on the disk. After an error, the call may be repeated.
pub fn migrate(path: &Path) -> Result<Vec<PathBuf>, MigrateError> {
    let paths = folder::data_folders(path)?;
    let _dev_lock = folder::lock_dev(path)?;
    let mut folders =
        paths.iter().map(|path| DataFolder::open(path)).collect::<Result<Vec<_>, _>>()?;
    folders.retain(|folder| folder::is_old(&folder.path));
    if folders.is_empty() {
        return Ok(Vec::new());
    }
    let disk = rangedb_service::disk::space(path);
    let disk = disk.map_err(|source| MigrateError::Io { path: path.to_owned(), source })?;
    space::check(path, disk.free_bytes)?;
    for folder in &folders {
        folder.check_owner()?;
        convert(folder, Pass::Check)?;
    }
    // All first, so that no part of a `dev` folder looks usable to the old release while another one is converted.
    for folder in &folders {
        folder.mark()?;
    }
    for folder in &folders {
        convert(folder, Pass::Write)?;
        folder.unmark()?;
    }
    Ok(folders.into_iter().map(|folder| folder.path).collect())
}

fn convert(folder: &DataFolder, pass: Pass) -> Result<(), MigrateError> {
    match folder.kind {
        Kind::StorageNode => node::convert(&folder.path, pass),
        Kind::Placement => placement::convert(&folder.path, pass),
    }
    .map_err(|source| MigrateError::Convert { path: folder.path.clone(), source })
}
