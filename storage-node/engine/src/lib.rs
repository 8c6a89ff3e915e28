//! Key-value engines: ordered maps of bytes in a few column families, with atomic batches and snapshots.
//!
//! Invariants: a batch is applied completely or not at all, also across a crash; a snapshot never changes; an iterator
//! that stops because of an error reports the error, so that it cannot be mistaken for one that has reached its end.

mod batch;
mod btree;
mod damage;
mod engine;
mod error;
mod family;
#[cfg(feature = "version-cache")]
mod newest;
#[cfg(feature = "rocksdb")]
mod old_format;
mod open;
#[cfg(feature = "rocksdb")]
mod rocks;
mod settings;
mod stats;

pub use batch::{BatchOp, RUN_BYTES_MIN, WriteBatch};
pub use damage::{DamagedFile, EngineDamage};
pub use engine::{
    BulkLoader, DiskUsage, Durability, Engine, Iter, MemorySpace, Snapshot, VersionEntry,
};
pub use error::EngineError;
pub use family::{Family, VERSION_BYTES};
#[cfg(feature = "version-cache")]
pub use newest::{CacheView, CachedIter, VersionCache};
#[cfg(feature = "rocksdb")]
pub use old_format::{OLD_FAMILIES, has_old_format};
pub use open::{open, remove_damaged_files};
pub use rangedb_encryption::Keyring;
pub use settings::{EngineKind, EngineSettings};
pub use stats::EngineStats;

use family::without_version;

/// The result of every call of an engine.
pub type Result<T, E = EngineError> = std::result::Result<T, E>;
