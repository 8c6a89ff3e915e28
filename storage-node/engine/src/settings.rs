//! The kinds of engines and their settings.

use crate::rocks::RocksEngine;
use crate::{Engine, EngineError, Result};
use rangedb_encryption::Keyring;
use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

/// The kind of an engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum EngineKind {
    #[default]
    RocksDb,
    BTree,
    Memory,
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RocksDb => "rocksdb",
            Self::BTree => "btree",
            Self::Memory => "memory",
        })
    }
}

/// An unknown engine name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown engine `{0}`; choose rocksdb, btree or memory")]
pub struct UnknownEngine(String);

impl FromStr for EngineKind {
    type Err = UnknownEngine;

    fn from_str(name: &str) -> Result<Self, UnknownEngine> {
        match name {
            "rocksdb" => Ok(Self::RocksDb),
            "btree" => Ok(Self::BTree),
            "memory" => Ok(Self::Memory),
            _ => Err(UnknownEngine(name.to_owned())),
        }
    }
}

/// The settings of an engine. Only `keyring` changes the format on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineSettings {
    /// The size of the caches: a quarter for the newest versions of keys, the rest for blocks, indexes and filters.
    pub block_cache_bytes: u64,
    /// The size at which the in-memory table of one family is flushed.
    pub write_buffer_bytes: u64,
    /// The total size of the in-memory tables of all families.
    pub write_buffer_total_bytes: u64,
    /// Uses a write-ahead log. Without it, writes survive the end of the process only after a `flush`, and the
    /// caller must be able to repeat all later ones.
    pub wal: bool,
    /// The number of threads for flushes and compactions.
    pub background_jobs: u32,
    /// The maximum number of open files.
    pub open_files_max: u32,
    /// RocksDB saves space at the cost of slower reads and compactions.
    pub is_cold: bool,
    /// Encrypts the files. An engine must always be opened with the data keys that it was created with.
    pub keyring: Option<Keyring>,
}

impl EngineSettings {
    pub(crate) const fn version_cache_bytes(&self) -> u64 {
        self.block_cache_bytes / 4
    }
}

impl Default for EngineSettings {
    fn default() -> Self {
        Self {
            block_cache_bytes: 256 << 20,
            write_buffer_bytes: 32 << 20,
            write_buffer_total_bytes: 256 << 20,
            wal: true,
            background_jobs: 2,
            open_files_max: 1024,
            is_cold: false,
            keyring: None,
        }
    }
}

/// Opens the engine in `path`, which is created if it does not exist, and recovers it after a crash.
///
/// # Errors
/// `NotAvailable` for kinds that are not implemented yet; `Locked`, `ReadOnly`, `Corruption`, `MissingFamily`,
/// `NewerFormat`, `Full` or `Io`, depending on the state of the folder.
pub fn open(kind: EngineKind, path: &Path, settings: &EngineSettings) -> Result<Arc<dyn Engine>> {
    match kind {
        EngineKind::RocksDb => Ok(Arc::new(RocksEngine::open(path, settings)?)),
        EngineKind::BTree | EngineKind::Memory => Err(EngineError::NotAvailable(kind)),
    }
}

/// Removes these [damaged files](Engine::damage) from the engine in `path`, which must not be open. Their keys are lost,
/// and older values that they replaced or deleted are visible again, so the caller deletes their spans first. Atomic,
/// durable and idempotent.
///
/// # Errors
/// As [`open`].
pub fn remove_damaged_files(
    kind: EngineKind,
    path: &Path,
    settings: &EngineSettings,
    numbers: &[u64],
) -> Result<()> {
    match kind {
        EngineKind::RocksDb => RocksEngine::open(path, settings)?.remove_damaged_files(numbers),
        EngineKind::BTree | EngineKind::Memory => Err(EngineError::NotAvailable(kind)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unavailable_kinds_are_refused() {
        for kind in [EngineKind::BTree, EngineKind::Memory] {
            let error = open(kind, Path::new("/nonexistent"), &EngineSettings::default())
                .err()
                .expect("refused");
            assert_eq!(error, EngineError::NotAvailable(kind));
            assert!(error.to_string().contains("not yet available"), "{error}");
            assert_eq!(kind.to_string().parse(), Ok(kind));
        }
        assert!("redb".parse::<EngineKind>().is_err());
    }
}
