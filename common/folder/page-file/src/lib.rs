//! A redb database in a file whose pages are checked when they are read: see `docs/internals/storage-format.md`.
//!
//! Invariants: redb never sees a page that has failed its check; a file under its final name is a complete database.

mod error;
mod file;
mod isolation;
mod parked;
mod seal;
mod status;

pub use error::PageFileError;
pub use isolation::isolate_damage;
pub use status::FileStatus;

use file::PageFile;
use rangedb_encryption::Keyring;
use seal::PageSeal;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

/// The size of redb's pages.
pub const PAGE_BYTES: usize = 4096;

/// An open database.
pub struct Opened {
    /// Dropping it makes all commits durable and releases the file. Durable commits should use `set_quick_repair`:
    /// otherwise the start after a crash reads the whole file.
    pub database: redb::Database,
    pub status: Arc<FileStatus>,
}

/// Opens the database in the file `path`, which is created if it does not exist. A file is always opened with keys, or
/// always without. A full disk is an error here; later syncs wait for space.
pub fn open(
    path: &Path,
    keyring: Option<&Keyring>,
    cache_bytes: usize,
) -> Result<Opened, PageFileError> {
    if !path.try_exists()? {
        create(path, PageSeal(keyring.cloned()))?;
    }
    let file = PageFile::open(path, PageSeal(keyring.cloned()))?;
    let status = file.status();
    let database = redb::Builder::new().set_cache_size(cache_bytes).create_with_backend(file);
    let database = database.map_err(|error| status.explain(error.into()))?;
    status.wait_when_full(true);
    Ok(Opened { database, status })
}

/// Builds the database under another name, because redb cannot open a file whose creation was interrupted.
fn create(path: &Path, seal: PageSeal) -> Result<(), PageFileError> {
    let unfinished = path.with_extension("new");
    let file = PageFile::create(&unfinished, seal)?;
    let status = file.status();
    let closed = redb::Builder::new().create_with_backend(file).and_then(redb::Database::close);
    closed.map_err(|error| status.explain(error.into()))?;
    std::fs::rename(&unfinished, path)?;
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    Ok(File::open(folder.unwrap_or(Path::new(".")))?.sync_all()?)
}

#[cfg(test)]
mod tests;
