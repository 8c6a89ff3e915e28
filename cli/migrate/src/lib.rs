//! Raises stopped data folders to the floor of feature levels: see `docs/operate/migration.md`.
//!
//! Servers read the records of every level, so raising a folder only replaces its identity file. The records of the
//! release before feature levels are converted first.

#[cfg(feature = "rocksdb")]
mod conversion;
mod error;
mod folder;

pub use error::MigrateError;

use folder::DataFolder;
use rangedb_service::data_dir;
use std::path::{Path, PathBuf};

/// True if [`migrate`] has something to do in this folder. Changes no file, and blocks on the disk.
pub fn needs_migration(path: &Path) -> bool {
    let folders = folder::data_folders(path).unwrap_or_default();
    folders.iter().any(|path| data_dir::needs_migration(path))
}

/// Migrates the folder of a stopped `server`, `dev`, storage node or placement member. Returns the data folders that it
/// changed. Blocks on the disk. After an error, the call may be repeated.
pub fn migrate(path: &Path) -> Result<Vec<PathBuf>, MigrateError> {
    let paths = folder::data_folders(path)?;
    let _process_lock = folder::lock_process(path)?;
    let mut folders =
        paths.iter().map(|path| DataFolder::open(path)).collect::<Result<Vec<_>, _>>()?;
    folders.retain(|folder| data_dir::needs_migration(&folder.path));
    folders.iter().try_for_each(DataFolder::check_owner)?;
    #[cfg(feature = "rocksdb")]
    conversion::convert_old_records(path, &folders)?;
    #[cfg(not(feature = "rocksdb"))]
    if let Some(folder) = folders.iter().find(|folder| folder.uses_plain_rocksdb()) {
        return Err(MigrateError::NoRocksDb { path: folder.path.clone() });
    }
    folders.iter().try_for_each(DataFolder::raise)?;
    Ok(folders.into_iter().map(|folder| folder.path).collect())
}
