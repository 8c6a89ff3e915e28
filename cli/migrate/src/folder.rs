//! Finds, locks, marks and raises data folders.

use crate::MigrateError;
use rangedb_service::atomic_file::replace_json;
use rangedb_service::data_dir::{HALF_MIGRATED, IDENTITY_FILE, LOCK_FILE};
use rangedb_types::ClusterLevels;
use serde::Deserialize as _;
use serde_json::{Map, Value, json};
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// `dev` or `server` has one of these beside the data folders of its components.
const PROCESS_LOCK_FILES: [&str; 2] = ["dev.lock", "server.lock"];
/// The folders of their components, besides the `node-N` of `dev`.
const COMPONENT_DIRS: [&str; 4] =
    ["placement", "placement-recovered", "placement-removed", "storage-node"];

/// The process that a data folder belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Kind {
    StorageNode,
    Placement,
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
        let kind = name.trim_end_matches(HALF_MIGRATED).parse();
        let kind = kind.map_err(|_| MigrateError::NotADataFolder { path: path.to_owned() })?;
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

    /// The only storage of the release before feature levels.
    pub(crate) fn uses_plain_rocksdb(&self) -> bool {
        !self.identity.contains_key("engine") && !self.identity.contains_key("encrypted")
    }

    /// True for the identity of the release before feature levels, and for that of an unfinished conversion.
    #[cfg(feature = "rocksdb")]
    pub(crate) fn has_unconverted_identity(&self) -> bool {
        !self.identity.contains_key("levels") || self.identity["kind"] != self.kind.to_string()
    }

    /// Makes every release refuse the folder, until it is raised.
    #[cfg(feature = "rocksdb")]
    pub(crate) fn mark(&self) -> Result<(), MigrateError> {
        self.write_identity([("kind", format!("{}{HALF_MIGRATED}", self.kind).into())])
    }

    pub(crate) fn raise(&self) -> Result<(), MigrateError> {
        let stored = self.identity.get("levels").and_then(|it| ClusterLevels::deserialize(it).ok());
        let levels = stored.unwrap_or_default().at_least(ClusterLevels::FLOOR);
        self.write_identity([("kind", self.kind.to_string().into()), ("levels", json!(levels))])
    }

    fn write_identity(
        &self,
        fields: impl IntoIterator<Item = (&'static str, Value)>,
    ) -> Result<(), MigrateError> {
        let mut identity = self.identity.clone();
        identity.extend(fields.into_iter().map(|(name, value)| (name.to_owned(), value)));
        replace_json(&self.path, IDENTITY_FILE, &identity).map_err(failed(&self.path))
    }
}

/// The folder itself if it is a data folder, or those of the components of `dev` or `server`. The storage node of a
/// `server` comes last, because its folder decides whether the server starts.
pub(crate) fn data_folders(path: &Path) -> Result<Vec<PathBuf>, MigrateError> {
    if !path.is_dir() {
        return Err(MigrateError::NotADataFolder { path: path.to_owned() });
    }
    let has_identity = |path: &Path| path.join(IDENTITY_FILE).try_exists().map_err(failed(path));
    if has_identity(path)? {
        return Ok(vec![path.to_owned()]);
    }
    let mut folders = Vec::new();
    for entry in std::fs::read_dir(path).map_err(failed(path))? {
        let entry = entry.map_err(failed(path))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_node = name.strip_prefix("node-").is_some_and(|it| it.parse::<u32>().is_ok());
        if (is_node || COMPONENT_DIRS.contains(&name.as_str())) && has_identity(&entry.path())? {
            folders.push(entry.path());
        }
    }
    if folders.is_empty() {
        return Err(MigrateError::NotADataFolder { path: path.to_owned() });
    }
    folders.sort();
    Ok(folders)
}

/// Keeps `dev` or `server` from starting in its folder. `None` for other folders.
pub(crate) fn lock_process(path: &Path) -> Result<Option<File>, MigrateError> {
    let name = PROCESS_LOCK_FILES.into_iter().find(|name| path.join(name).exists());
    name.map(|name| lock(path, name)).transpose()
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
