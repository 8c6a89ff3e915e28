//! Errors of a migration.

use std::path::PathBuf;

/// Why a folder was not migrated. Every variant is one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum MigrateError {
    #[error(
        "{} is not a data folder of RangeDB; name the --data-dir of `server` or `dev`, of a storage node or of a placement member",
        path.display()
    )]
    NotADataFolder { path: PathBuf },
    #[error("data folder {} is in use by another process; stop it first", path.display())]
    InUse { path: PathBuf },
    #[error(
        "data folder {} belongs to user {owner}; run the command as that user, so that the server can use the new files",
        path.display()
    )]
    OtherOwner { path: PathBuf, owner: u32 },
    #[error(
        "converting {} needs {} MiB of free disk space, and its disk has {} MiB; free some and run the command again",
        path.display(),
        needed_bytes.div_ceil(1 << 20),
        free_bytes >> 20
    )]
    NoSpace { path: PathBuf, needed_bytes: u64, free_bytes: u64 },
    #[error("cannot use {}: {source}; correct that and run the command again", path.display())]
    Io { path: PathBuf, source: std::io::Error },
    #[error("cannot convert {}: {source}; correct that and run the command again", path.display())]
    Convert { path: PathBuf, source: Box<dyn std::error::Error + Send + Sync> },
    #[error(
        "data folder {} uses RocksDB, and this program was built without it; use one with the feature `rocksdb`",
        path.display()
    )]
    NoRocksDb { path: PathBuf },
}
