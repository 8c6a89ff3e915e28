//! The Raft logs of all replicas of a node, in one store, so that one fsync covers the entries of all of them.
//!
//! It holds entries, hard states and truncation points, keyed by replica id. Invariants: when `write(.., sync: true)`
//! has returned, its changes are on disk; the entries of a replica have no gaps; a failed sync ends the process and is
//! never retried.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

mod batch;
mod block_cache;
mod broken;
mod cache;
mod encrypted;
mod engine;
#[cfg(any(test, feature = "fault-injection"))]
pub mod fault;
pub mod memory;
mod metrics;
mod records;
mod recover;
mod settings;
mod sync_marks;
mod synced_files;
#[cfg(test)]
mod tests;
mod zero_fill;

pub use cache::CachedLog;
pub use encrypted::EncryptedLog;
pub use engine::{EngineLog, FatalHook};
pub use settings::{RaftLogSettings, RaftLogSettingsError};
pub use sync_marks::SyncMarks;

use raft::eraftpb::{Entry, HardState};
use rangedb_service::advice::REPLACE_NODE;
use rangedb_types::ReplicaId;
use std::time::Duration;

/// A file in the log's folder that exists while the log may have acknowledged writes that are not synced
/// (`docs/internals/durability.md`). A log that fails empties it: the kernel may have dropped those writes.
pub const UNSYNCED_FILE: &str = "UNSYNCED";

/// A position in a replica's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    pub index: u64,
    pub term: u64,
}

/// The stored state of one replica's log, without its entries.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LogState {
    pub hard_state: HardState,
    /// The last entry that was removed from the beginning of the log. Its term is kept.
    pub truncated: LogPosition,
    /// Equals `truncated.index` if the log has no entries.
    pub last_index: u64,
}

/// An error of the log store.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("the raft log of replica {replica_id} is damaged: {detail}; {REPLACE_NODE}")]
    Damaged { replica_id: ReplicaId, detail: String },
    #[error(
        "the raft log in {path} cannot be opened: {detail}; see that the disk works; if the log is damaged, {REPLACE_NODE}"
    )]
    Open { path: String, detail: String },
    #[error("the raft log cannot be read or written: {0}")]
    Io(String),
    #[error("the raft log of replica {replica_id} no longer holds index {index}")]
    Truncated { replica_id: ReplicaId, index: u64 },
}

/// Changes of many replicas' logs that are written atomically.
#[derive(Debug, Default)]
pub struct LogWrite {
    pub changes: Vec<LogChange>,
}

/// One change of one replica's log.
#[derive(Clone, Debug)]
pub enum LogChange {
    /// Appends contiguous entries. Stored entries at or after the first one's index are replaced.
    Append {
        replica_id: ReplicaId,
        entries: Vec<Entry>,
    },
    SetHardState {
        replica_id: ReplicaId,
        hard_state: HardState,
    },
    /// Replaces the whole log by a snapshot that ends at this position.
    ResetTo {
        replica_id: ReplicaId,
        position: LogPosition,
        hard_state: HardState,
    },
    /// Removes the entries up to and including this one.
    Truncate {
        replica_id: ReplicaId,
        position: LogPosition,
    },
    /// Removes the whole log of the replica.
    Remove {
        replica_id: ReplicaId,
    },
}

impl LogWrite {
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }
}

/// A store of Raft logs. Implementations are safe to call from several threads; the changes of one
/// replica come from one thread at a time.
pub trait RaftLog: Send + Sync {
    /// Writes the batch atomically. With `sync`, it returns only when the batch, which may be empty, and all earlier
    /// ones are on disk. If the disk is full, it waits for free space.
    /// After an error the caller must end the process.
    fn write(&self, batch: LogWrite, sync: bool) -> Result<(), LogError>;

    /// The state of a replica's log; `None` if nothing is stored.
    fn load(&self, replica_id: ReplicaId) -> Result<Option<LogState>, LogError>;

    /// The entries of `[low, high)`: at least one, and as many as fit into `bytes_max`.
    /// Fails with `Truncated` below the first index, and with `Damaged` if an entry is missing.
    fn entries(
        &self,
        replica_id: ReplicaId,
        low: u64,
        high: u64,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, LogError>;

    /// All replicas with stored state.
    fn replicas(&self) -> Vec<ReplicaId>;

    /// Reclaims disk space. Returns the replicas whose old entries keep the most files: their data should be
    /// flushed and their logs truncated.
    fn purge(&self) -> Result<Vec<ReplicaId>, LogError>;

    /// The size on disk.
    fn size_bytes(&self) -> u64;

    /// The number of reads that met a wrong checksum since the log was opened.
    fn checksum_errors(&self) -> u64 {
        0
    }

    /// Reserves disk space for writes that find the disk full.
    fn reserve_space(&self, _bytes: u64) {}

    /// True while a write waits because the disk is full.
    fn is_waiting_for_space(&self) -> bool {
        false
    }

    /// The mean duration of the synced writes since the last call; `None` if there were none.
    fn take_mean_sync_time(&self) -> Option<Duration> {
        None
    }
}
