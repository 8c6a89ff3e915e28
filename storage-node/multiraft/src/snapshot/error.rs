//! Why a snapshot was not read, staged or installed.

use rangedb_engine::EngineError;
use rangedb_service::disk::is_full;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Mvcc(#[from] rangedb_mvcc::MvccError),
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: std::io::Error },
    #[error("the disk has {free} bytes left, less than the reserve of {reserve}")]
    NoSpace { free: u64, reserve: u64 },
    /// The staged folder differs from what was written to it.
    #[error("{0} is damaged")]
    Damaged(PathBuf),
    /// The snapshot breaks the rule of its format that the text names.
    #[error("{0}")]
    Invalid(String),
    #[error("the transfer was aborted")]
    Aborted,
    #[error("the node is stopping")]
    Stopping,
}

impl SnapshotError {
    /// A function for `map_err` that adds the staged folder to an I/O error.
    pub(super) fn io(path: &Path) -> impl Fn(std::io::Error) -> Self {
        move |source| Self::Io { path: path.to_owned(), source }
    }

    /// True if a write met a full disk, and may succeed when it is repeated.
    pub(super) fn is_disk_full(&self) -> bool {
        matches!(self, Self::Engine(EngineError::Full { .. }))
            || matches!(self, Self::Io { source, .. } if is_full(source))
    }
}
