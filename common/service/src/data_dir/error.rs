//! Errors of data folders.

use crate::advice::KEEP_FOLDER;
use crate::encryption::KeyError;
use rangedb_types::{ClusterId, FeatureLevel, UnsupportedLevel};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Why a data folder cannot be used. Every variant is one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error(
        "data folder {} is in use by another process; stop it or choose another folder with --data-dir",
        path.display()
    )]
    InUse { path: PathBuf },
    #[error(
        "data folder {} is not writable; mount it read-write, give it to user {}, or choose another with --data-dir",
        path.display(),
        nix::unistd::geteuid()
    )]
    NotWritable { path: PathBuf },
    #[error("no space left in data folder {}; free some or choose another with --data-dir", path.display())]
    Full { path: PathBuf },
    #[error("data folder {} is not a folder; choose another path with --data-dir", path.display())]
    NotAFolder { path: PathBuf },
    #[error(
        "folder {} holds files that are not RangeDB's; choose an empty folder with --data-dir",
        path.display()
    )]
    Foreign { path: PathBuf },
    #[error(
        "data folder {} belongs to a {found}, not to a {wanted}; choose the right one with --data-dir",
        path.display()
    )]
    OtherKind { path: PathBuf, found: String, wanted: String },
    #[error(
        "data folder {} has format {found}, and this release supports formats up to {known}; start a newer release",
        path.display()
    )]
    NewerFormat { path: PathBuf, found: u32, known: u32 },
    #[error(
        "data folder {path} is below feature level {floor}; either finalise the cluster with version 0.4.0, or stop all its processes and migrate every folder, this one with `rangedb-cli migrate {path}`",
        path = path.display(),
        floor = FeatureLevel::FLOOR
    )]
    NeedsMigration { path: PathBuf },
    #[error(
        "data folder {} was created with the engine `{found}`, not `{wanted}`; start with --engine {found}, or choose an empty folder with --data-dir",
        path.display()
    )]
    OtherEngine { path: PathBuf, found: String, wanted: String },
    #[error(
        "data folder {} {}, or choose an empty folder with --data-dir",
        path.display(),
        if *is_encrypted {
            "is encrypted; give its master key with --encryption-key-file or --encryption-key-command"
        } else {
            "is not encrypted and cannot be encrypted in place; start without an encryption key"
        }
    )]
    OtherEncryption { path: PathBuf, is_encrypted: bool },
    #[error(transparent)]
    Keys(Box<KeyError>),
    #[error("data folder {} was written by a newer or older release: {source}", path.display())]
    Level { path: PathBuf, source: UnsupportedLevel },
    #[error(
        "data folder {} belongs to cluster {found}, not to {wanted}; use this cluster's folder or a new one, and {KEEP_FOLDER}",
        path.display()
    )]
    OtherCluster { path: PathBuf, found: ClusterId, wanted: ClusterId },
    #[error(
        "data folder {} belongs to node {found}, not to node {wanted}; use this node's folder or a new one, and {KEEP_FOLDER}",
        path.display()
    )]
    OtherNode { path: PathBuf, found: u64, wanted: u64 },
    #[error(
        "file {} is damaged: {why}; put back this file from a recent copy, or start with a new folder and {KEEP_FOLDER}",
        path.display()
    )]
    Damaged { path: PathBuf, why: String },
    #[error("cannot use data folder {}: {source}; correct it or choose another with --data-dir", path.display())]
    Io { path: PathBuf, source: std::io::Error },
}

impl From<KeyError> for DataDirError {
    fn from(error: KeyError) -> Self {
        Self::Keys(Box::new(error))
    }
}

impl DataDirError {
    pub(super) fn from_io(path: &Path, error: std::io::Error) -> Self {
        let path = path.to_owned();
        match error.kind() {
            ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied => {
                Self::NotWritable { path }
            }
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Self::Full { path },
            ErrorKind::NotADirectory | ErrorKind::AlreadyExists => Self::NotAFolder { path },
            _ => Self::Io { path, source: error },
        }
    }
}
