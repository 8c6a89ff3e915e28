//! Opens a folder with the engine of the chosen kind.

use crate::btree::{self, BTreeEngine};
#[cfg(feature = "rocksdb")]
use crate::rocks::RocksEngine;
use crate::{Engine, EngineError, EngineKind, EngineSettings, Result};
use std::path::Path;
use std::sync::Arc;

/// Opens the engine in `path`, which is created if it does not exist, and recovers it after a crash.
pub fn open(kind: EngineKind, path: &Path, settings: &EngineSettings) -> Result<Arc<dyn Engine>> {
    // The other engine would take the folder for an empty one.
    let other_file = if kind == EngineKind::RocksDb { btree::FILE } else { "CURRENT" };
    if path.join(other_file).exists() {
        return Err(EngineError::OtherEngine { path: path.to_owned(), wanted: kind });
    }
    match kind {
        #[cfg(feature = "rocksdb")]
        EngineKind::RocksDb => Ok(Arc::new(RocksEngine::open(path, settings)?)),
        #[cfg(not(feature = "rocksdb"))]
        EngineKind::RocksDb => Err(EngineError::NotAvailable(kind)),
        EngineKind::BTree => Ok(Arc::new(BTreeEngine::open(path, settings)?)),
        EngineKind::Memory => Ok(Arc::new(BTreeEngine::open_in_memory(path, settings)?)),
    }
}

/// Removes these [damaged files](Engine::damage) from the engine in `path`, which must not be open. Their keys are lost,
/// and older values that they replaced or deleted are visible again, so the caller deletes their spans first. Atomic,
/// durable and idempotent.
#[cfg_attr(not(feature = "rocksdb"), allow(unused_variables))]
pub fn remove_damaged_files(
    kind: EngineKind,
    path: &Path,
    settings: &EngineSettings,
    numbers: &[u64],
) -> Result<()> {
    #[cfg(feature = "rocksdb")]
    if kind == EngineKind::RocksDb {
        return RocksEngine::open(path, settings)?.remove_damaged_files(numbers);
    }
    Err(EngineError::Invalid { detail: format!("the engine `{kind}` has no table files") })
}
