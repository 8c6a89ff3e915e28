//! Opens a database. The folder is inspected first, so that errors name the cause.

use super::error::{convert, convert_open};
use super::options::Tuning;
use super::runs::Visibility;
use super::synced_sequence::SyncedSequence;
use super::{Database, Handles, Instance, damaged_files, stats};
use crate::{EngineError, Family, Result};
use rangedb_rocksdb_env::{empty_logs_without_header, trim_torn_files};
use rocksdb::{ColumnFamilyDescriptor, DB, DEFAULT_COLUMN_FAMILY_NAME, Options, WriteOptions};
use std::io;
use std::path::Path;
use std::sync::Mutex;

/// The version of the engine's use of RocksDB (families, prefix function). It is stored at [`FORMAT_KEY`] in the
/// default family, which has no other keys.
const FORMAT: u32 = 1;
const FORMAT_KEY: &[u8] = b"rangedb-engine-format";

/// An open database.
pub(super) struct Opened {
    pub(super) database: Database,
    pub(super) synced_sequence: SyncedSequence,
    pub(super) options: Options,
}

pub(super) fn open(path: &Path, tuning: &Tuning) -> Result<Opened> {
    let contents = inspect_folder(path)?;
    if tuning.env().is_some() {
        // `SyncedSequence` notices if a log had synced writes.
        let trimmed = empty_logs_without_header(path).and_then(|()| trim_torn_files(path));
        trimmed.map_err(|error| from_io(path, &error))?;
    }
    if contents != FolderContents::Nothing {
        check_families(path, tuning)?;
    }
    let mut options = match contents {
        FolderContents::UnfinishedDatabase => tuning.unfinished_database(),
        FolderContents::Nothing | FolderContents::Database => tuning.database(),
    };
    stats::enable(&mut options);
    let mut families =
        vec![ColumnFamilyDescriptor::new(DEFAULT_COLUMN_FAMILY_NAME, tuning.family(Family::Meta))];
    let damaged = damaged_files::marked_numbers(path)?;
    families.extend(Family::ALL.map(|family| {
        let mut options = tuning.family(family);
        options.set_disable_auto_compactions(!damaged.is_empty());
        ColumnFamilyDescriptor::new(family.name(), options)
    }));
    let db = DB::open_cf_descriptors(&options, path, families)
        .map_err(|error| convert_open(path, error))?;
    let synced_sequence = SyncedSequence::open(path, db.latest_sequence_number())?;
    check_format(path, &db)?;
    let instance = Instance {
        db,
        damage: Mutex::default(),
        versions: tuning.version_cache(),
        visibility: Visibility::default(),
    };
    let database = Database::try_new(instance, |instance| handles(path, &instance.db))?;
    if !damaged.is_empty() {
        database.load_damaged_files(&damaged)?;
    }
    Ok(Opened { database, synced_sequence, options })
}

fn handles<'a>(path: &Path, db: &'a DB) -> Result<Handles<'a>> {
    if let Some(family) = Family::ALL.into_iter().find(|it| db.cf_handle(it.name()).is_none()) {
        return Err(EngineError::MissingFamily { path: path.to_owned(), family });
    }
    Ok(Family::ALL.map(|it| db.cf_handle(it.name()).expect("a missing family was refused above")))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FolderContents {
    Nothing,
    /// The creation of the database was interrupted before it had a log: nothing was ever stored.
    UnfinishedDatabase,
    Database,
}

/// Determines what a folder contains. A folder with table files but without `CURRENT` is damaged, not empty: a new
/// database there would hide the remaining data.
fn inspect_folder(path: &Path) -> Result<FolderContents> {
    let entries = std::fs::read_dir(path).map_err(|error| from_io(path, &error))?;
    let (mut data_file, mut log, mut current) = (None, false, false);
    for entry in entries {
        let name = entry.map_err(|error| from_io(path, &error))?.file_name();
        let Some(name) = name.to_str() else { continue };
        current |= name == "CURRENT";
        log |= name.ends_with(".log");
        if name.ends_with(".sst") {
            data_file = Some(name.to_owned());
        }
    }
    match data_file {
        Some(name) if !current => Err(EngineError::Corruption {
            detail: format!("{} holds {name} but no file CURRENT", path.display()),
        }),
        _ if !current => Ok(FolderContents::Nothing),
        None if !log => Ok(FolderContents::UnfinishedDatabase),
        _ => Ok(FolderContents::Database),
    }
}

/// Refuses a database that lacks a family or has an unknown one. Families may be missing if the creation of the
/// database was interrupted: then all families are empty, and the missing ones are created now.
fn check_families(path: &Path, tuning: &Tuning) -> Result<()> {
    let found = DB::list_cf(&tuning.database(), path).map_err(|error| convert_open(path, error))?;
    let known = |name: &String| {
        name == DEFAULT_COLUMN_FAMILY_NAME || Family::ALL.iter().any(|family| family.name() == name)
    };
    if !found.iter().all(known) {
        return Err(EngineError::NewerFormat {
            path: path.to_owned(),
            found: FORMAT + 1,
            supported: FORMAT,
        });
    }
    let missing = Family::ALL.into_iter().find(|family| !found.iter().any(|f| f == family.name()));
    let Some(family) = missing else { return Ok(()) };
    let mut options = Options::default();
    options.create_if_missing(false);
    if let Some(env) = tuning.env() {
        env.apply(&mut options);
    }
    let db = DB::open_cf_for_read_only(&options, path, &found, false)
        .map_err(|error| convert_open(path, error))?;
    match db.get(FORMAT_KEY).map_err(convert)? {
        Some(_) => Err(EngineError::MissingFamily { path: path.to_owned(), family }),
        None => Ok(()),
    }
}

/// Checks the format. A new database gets it as the last step of its creation, when all families exist.
fn check_format(path: &Path, db: &DB) -> Result<()> {
    let Some(record) = db.get(FORMAT_KEY).map_err(convert)? else {
        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        db.put_opt(FORMAT_KEY, FORMAT.to_be_bytes(), &synced).map_err(convert)?;
        // This family gets no other writes, so it would never be flushed by itself, and no log file could be
        // removed until then.
        return db.flush().map_err(convert);
    };
    let found = record.try_into().map(u32::from_be_bytes).map_err(|_| EngineError::Corruption {
        detail: "the record of the engine's format has not four bytes".to_owned(),
    })?;
    if found > FORMAT {
        return Err(EngineError::NewerFormat { path: path.to_owned(), found, supported: FORMAT });
    }
    Ok(())
}

pub(super) fn from_io(path: &Path, error: &io::Error) -> EngineError {
    let detail = format!("{}: {error}", path.display());
    match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            EngineError::ReadOnly { path: path.to_owned(), detail }
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => EngineError::Full { detail },
        _ => EngineError::Io { detail },
    }
}
