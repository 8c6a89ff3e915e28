//! The identity file.

use super::{DataDirError, IDENTITY_FILE, LOCK_FILE};
use crate::atomic_file::replace_json;
use crate::text::one_line;
use rangedb_host::SystemRandom;
use rangedb_types::{ClusterId, ClusterLevels, FeatureLevel, Random, SupportedLevels};
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::Path;

/// The format of a new data folder. Format 1 is the same, with RocksDB and without encryption.
const FORMAT_VERSION: u32 = 2;
/// The new identity is written to this file first. After a crash the file is ignored.
const IDENTITY_FILE_NEXT: &str = "RANGEDB.next";
/// Files that a folder without an identity may contain: those of an interrupted first start, and those of a new file
/// system.
const HARMLESS_CONTENT: [&str; 3] = [LOCK_FILE, IDENTITY_FILE_NEXT, "lost+found"];

/// Follows the kind of a folder while it is being converted. Every release refuses a kind that it does not know, so
/// none serves such a folder.
pub const HALF_MIGRATED: &str = " whose `rangedb-cli migrate` is unfinished";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) kind: String,
    pub(super) format_version: u32,
    /// A random id, chosen when the folder was created.
    #[serde(with = "hexadecimal")]
    pub(super) store_id: u128,
    pub(super) cluster_id: Option<ClusterId>,
    pub(super) node_id: Option<u64>,
    /// The feature levels of the cluster, as this process has acknowledged them.
    #[serde(default)]
    pub(super) levels: ClusterLevels,
    /// `None`: RocksDB. This field and the next exist only in format 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) engine: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) encrypted: bool,
}

/// The fields that every format version has. They are read first, so that a newer format is recognized even if the rest
/// cannot be parsed.
#[derive(Deserialize)]
struct Header {
    kind: String,
    format_version: u32,
    cluster_id: Option<serde::de::IgnoredAny>,
    /// `None` in a folder of the release before feature levels.
    levels: Option<ClusterLevels>,
}

impl Header {
    /// A folder that has not joined a cluster has no data, whatever its level.
    fn needs_migration(&self) -> bool {
        let is_below_floor = |levels: ClusterLevels| {
            self.cluster_id.is_some() && levels.active < FeatureLevel::FLOOR
        };
        self.kind.ends_with(HALF_MIGRATED) || self.levels.is_none_or(is_below_floor)
    }
}

impl Identity {
    pub(super) fn new(kind: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            format_version: FORMAT_VERSION,
            store_id: SystemRandom.next_id(),
            cluster_id: None,
            node_id: None,
            levels: ClusterLevels::FLOOR,
            engine: None,
            encrypted: false,
        }
    }
}

/// True if the folder has a file that is neither harmless nor one of `except`.
pub(super) fn has_content(path: &Path, except: &[&str]) -> Result<bool, DataDirError> {
    let from_io = |error| DataDirError::from_io(path, error);
    for entry in std::fs::read_dir(path).map_err(from_io)? {
        let name = entry.map_err(from_io)?.file_name();
        if !HARMLESS_CONTENT.iter().chain(except).any(|harmless| name == *harmless) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// True if `rangedb-cli migrate` must run before a server can use this data folder. False also if its identity cannot
/// be read: opening the folder then names the cause. Changes no file, and blocks on the disk.
pub fn needs_migration(path: &Path) -> bool {
    let bytes = std::fs::read(path.join(IDENTITY_FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).is_ok_and(|header: Header| header.needs_migration())
}

/// Reads the identity, if there is one. Refuses another kind of process, a newer format and unsupported feature levels.
pub(super) fn read(
    path: &Path,
    kind: &str,
    supported: SupportedLevels,
) -> Result<Option<Identity>, DataDirError> {
    let file = path.join(IDENTITY_FILE);
    let bytes = match std::fs::read(&file) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(DataDirError::from_io(path, error)),
    };
    let damaged = |error: serde_json::Error| DataDirError::Damaged {
        path: file.clone(),
        why: one_line(&error.to_string()),
    };
    let header: Header = serde_json::from_slice(&bytes).map_err(damaged)?;
    if header.kind != kind {
        let (found, wanted) = (header.kind, kind.to_owned());
        return Err(DataDirError::OtherKind { path: path.to_owned(), found, wanted });
    }
    if header.format_version > FORMAT_VERSION {
        let (found, known) = (header.format_version, FORMAT_VERSION);
        return Err(DataDirError::NewerFormat { path: path.to_owned(), found, known });
    }
    // The target level is checked, too: other members may start to use it at any time.
    let ClusterLevels { target, active } = header.levels.unwrap_or_default();
    supported
        .check(target)
        .and_then(|()| supported.check(active))
        .map_err(|source| DataDirError::Level { path: path.to_owned(), source })?;
    let identity: Identity = serde_json::from_slice(&bytes).map_err(damaged)?;
    Ok(Some(Identity { levels: identity.levels.at_least(ClusterLevels::FLOOR), ..identity }))
}

pub(super) fn write(path: &Path, identity: &Identity) -> Result<(), DataDirError> {
    replace_json(path, IDENTITY_FILE, identity).map_err(|error| DataDirError::from_io(path, error))
}

mod hexadecimal {
    //! Stores 128 bits as 32 hexadecimal digits, because JSON numbers cannot represent them.

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(id: &u128, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{id:032x}"))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u128, D::Error> {
        let text = String::deserialize(from)?;
        u128::from_str_radix(&text, 16).map_err(D::Error::custom)
    }
}
