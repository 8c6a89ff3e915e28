//! The errors of an engine. The message is one line and says what to do.

use crate::{EngineKind, Family};
use std::path::PathBuf;

/// An error of the engine. None may be ignored: a failed write may be partly on disk, and a failed sync is never
/// retried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    #[error(
        "stored data is damaged: {detail}; keep this folder, which may hold the last copy of some data, and see docs/operate/troubleshooting.md"
    )]
    Corruption { detail: String },
    #[error("the disk failed: {detail}; check the device and the file system's permissions")]
    Io { detail: String },
    /// Nothing was changed. Writes do not return this error: they wait for free space.
    #[error("the disk is full: {detail}; free some space")]
    Full { detail: String },
    /// RocksDB recovers only from `ENOSPC`. After `EDQUOT` it refuses every write until it is opened again.
    #[error("the disk quota is used up: {detail}; raise it or free some space, then start again")]
    DiskQuota { detail: String },
    /// RocksDB does not recover if a full disk kept it from creating the file of its next log.
    #[error(
        "the disk has space again, but RocksDB still refuses writes: {detail}; start the process again"
    )]
    NotResumed { detail: String },
    #[error("the engine in {path} is in use by another process; stop that one first")]
    Locked { path: PathBuf },
    #[error("the engine in {path} cannot be written: {detail}; make it writable for this user")]
    ReadOnly { path: PathBuf, detail: String },
    #[error(
        "the engine in {path} has lost its family `{family}`; put back the missing files, or keep this folder, which may hold the last copy of some data, and see docs/operate/troubleshooting.md"
    )]
    MissingFamily { path: PathBuf, family: Family },
    #[error(
        "the engine in {path} was written by a newer version (format {found}, this one reads up to {supported}); start that version instead"
    )]
    NewerFormat { path: PathBuf, found: u32, supported: u32 },
    #[error(
        "{path} holds the files of another engine than `{wanted}`; correct --engine, or choose an empty data folder"
    )]
    OtherEngine { path: PathBuf, wanted: EngineKind },
    #[error("this program was built without the engine `{0}`; start with --engine btree")]
    NotAvailable(EngineKind),
    #[error("the engine is closed")]
    Closed,
    #[error("the engine was misused: {detail}")]
    Invalid { detail: String },
}

impl EngineError {
    /// True if stored data is corrupt, as opposed to a failing device.
    pub const fn is_corruption(&self) -> bool {
        matches!(self, Self::Corruption { .. } | Self::MissingFamily { .. })
    }
}
