//! Finds, locks and marks data folders.

use crate::MigrateError;
use rangedb_service::atomic_file::replace_json;
use rangedb_service::data_dir::{HALF_MIGRATED, IDENTITY_FILE, LOCK_FILE, is_half_migrated};
use serde_json::{Map, Value, json};
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The files that `dev` has beside the data folders of its components.
const DEV_LOCK_FILE: &str = "dev.lock";
const DEV_PORTS_FILE: &str = "dev.json";

/// The process that a data folder belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    StorageNode,
    Placement,
}

impl Kind {
    const fn name(self) -> &'static str {
        match self {
            Self::StorageNode => "storage-node",
            Self::Placement => "placement",
        }
    }
}

/// The locked data folder of a storage node or of a placement member.
pub(crate) struct DataFolder {
    pub(crate) path: PathBuf,
    pub(crate) kind: Kind,
    identity: Map<String, Value>,
    _lock: File,
}

impl DataFolder {
    pub(crate) fn open(path: &Path) -> Result<Self, MigrateError> {
        let lock = lock(path, LOCK_FILE)?;
        let file = path.join(IDENTITY_FILE);
        let read = || Ok(serde_json::from_slice(&std::fs::read(&file)?)?);
        let identity: Map<String, Value> = read().map_err(failed(&file))?;
        let name = identity.get("kind").and_then(Value::as_str).unwrap_or_default();
        let name = name.trim_end_matches(HALF_MIGRATED);
        let kind = [Kind::StorageNode, Kind::Placement].into_iter().find(|it| it.name() == name);
        let kind = kind.ok_or_else(|| MigrateError::NotADataFolder { path: path.to_owned() })?;
        Ok(Self { path: path.to_owned(), kind, identity, _lock: lock })
    }

    /// Refuses a folder of another user: its server could not open the files that this process creates.
    pub(crate) fn check_owner(&self) -> Result<(), MigrateError> {
        let file = self.path.join(IDENTITY_FILE);
        let owner = std::fs::metadata(&file).map_err(failed(&file))?.uid();
        if std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() != owner) {
            return Err(MigrateError::OtherOwner { path: self.path.clone(), owner });
        }
        Ok(())
    }

    /// Makes every release refuse the folder.
    pub(crate) fn mark(&self) -> Result<(), MigrateError> {
        self.write_identity(format!("{}{HALF_MIGRATED}", self.kind.name()))
    }

    pub(crate) fn unmark(&self) -> Result<(), MigrateError> {
        self.write_identity(self.kind.name().to_owned())
    }

    fn write_identity(&self, kind: String) -> Result<(), MigrateError> {
        let mut identity = self.identity.clone();
        identity.insert("kind".to_owned(), kind.into());
        identity.entry("levels").or_insert_with(|| json!({ "target": 1, "active": 1 }));
        replace_json(&self.path, IDENTITY_FILE, &identity).map_err(failed(&self.path))
    }
}

/// True if a data folder has old records, or its conversion is unfinished.
pub(crate) fn is_old(path: &Path) -> bool {
    is_half_migrated(path)
        || rangedb_placement::process::old_format::needs_migration(path)
        || rangedb_engine::has_old_format(&path.join(crate::node::ENGINE_DIR))
}

/// The folder itself if it is a data folder, or those of the components of `dev`.
pub(crate) fn data_folders(path: &Path) -> Result<Vec<PathBuf>, MigrateError> {
    if !path.is_dir() {
        return Err(MigrateError::NotADataFolder { path: path.to_owned() });
    }
    let has = |folder: &Path, file| folder.join(file).try_exists().map_err(failed(folder));
    if has(path, IDENTITY_FILE)? {
        return Ok(vec![path.to_owned()]);
    }
    if !has(path, DEV_PORTS_FILE)? {
        return Err(MigrateError::NotADataFolder { path: path.to_owned() });
    }
    let mut folders = Vec::new();
    for entry in std::fs::read_dir(path).map_err(failed(path))? {
        let entry = entry.map_err(failed(path))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_node = name.strip_prefix("node-").is_some_and(|it| it.parse::<u32>().is_ok());
        if (is_node || name == "placement") && has(&entry.path(), IDENTITY_FILE)? {
            folders.push(entry.path());
        }
    }
    folders.sort();
    Ok(folders)
}

/// Keeps `dev` from starting in its folder. `None` for other folders.
pub(crate) fn lock_dev(path: &Path) -> Result<Option<File>, MigrateError> {
    path.join(DEV_PORTS_FILE).exists().then(|| lock(path, DEV_LOCK_FILE)).transpose()
}

fn lock(folder: &Path, name: &str) -> Result<File, MigrateError> {
    let path = folder.join(name);
    let opened = File::options().create(true).truncate(false).write(true).open(&path);
    let file = opened.map_err(failed(&path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(MigrateError::InUse { path: folder.to_owned() }),
        Err(TryLockError::Error(error)) => Err(failed(&path)(error)),
    }
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> MigrateError {
    move |source| MigrateError::Io { path: path.to_owned(), source }
}
