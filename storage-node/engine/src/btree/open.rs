//! Opens the file of an engine, and creates its tables.

use super::samples::SAMPLES;
use super::space::{self, Footprint};
use super::table_of;
use super::tree::Tree;
use crate::{EngineError, EngineSettings, Family, Result};
use rangedb_page_file::{Opened, PageFileError};
use redb::{Database, ReadableTable as _, TableDefinition};
use std::io::ErrorKind;
use std::path::Path;

/// The name of the database in the engine's folder.
pub(crate) const FILE: &str = "pages";

/// The numbers that the engine keeps about itself.
pub(super) const STATE: TableDefinition<&str, u64> = TableDefinition::new("engine");
/// The version of the engine's use of redb (tables, samples).
const FORMAT: u32 = 1;
const FORMAT_KEY: &str = "format";

pub(super) fn open(path: &Path, settings: &EngineSettings) -> Result<Tree> {
    std::fs::create_dir_all(path).map_err(|error| convert(path, error.into()))?;
    let cache_bytes = space::pages_in_memory(settings.block_cache_bytes);
    let cache_bytes = usize::try_from(cache_bytes).unwrap_or(usize::MAX);
    let Opened { database, status } =
        rangedb_page_file::open(&path.join(FILE), settings.keyring.as_ref(), cache_bytes)
            .map_err(|error| convert(path, error))?;
    // A start on a full disk ends with that cause.
    status.wait_when_full(false);
    let (found, footprint) =
        prepare_tables(&database).map_err(|error| convert(path, status.explain(error)))?;
    if found > FORMAT {
        return Err(EngineError::NewerFormat { path: path.to_owned(), found, supported: FORMAT });
    }
    status.wait_when_full(true);
    Ok(Tree::new(path, database, status, footprint))
}

/// Returns the format and the footprint. A new database gets all its tables in one commit.
fn prepare_tables(database: &Database) -> Result<(u32, Footprint), redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true);
    let mut state = transaction.open_table(STATE)?;
    let found = state.get(FORMAT_KEY)?.map(|format| format.value());
    if let Some(found) = found {
        return Ok((u32::try_from(found).unwrap_or(u32::MAX), Footprint::load(&state)?));
    }
    state.insert(FORMAT_KEY, u64::from(FORMAT))?;
    drop(state);
    for family in Family::ALL {
        transaction.open_table(table_of(family))?;
    }
    transaction.open_table(SAMPLES)?;
    transaction.commit()?;
    Ok((FORMAT, Footprint::default()))
}

/// The error of the engine in the folder `path`.
pub(super) fn convert(path: &Path, error: PageFileError) -> EngineError {
    let detail = format!("{}: {error}", path.join(FILE).display());
    match error {
        PageFileError::Damaged { .. } => EngineError::Corruption { detail },
        PageFileError::Locked => EngineError::Locked { path: path.to_owned() },
        PageFileError::Io { kind, .. } => match kind {
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
                EngineError::ReadOnly { path: path.to_owned(), detail }
            }
            ErrorKind::StorageFull => EngineError::Full { detail },
            ErrorKind::QuotaExceeded => EngineError::DiskQuota { detail },
            _ => EngineError::Io { detail },
        },
    }
}
