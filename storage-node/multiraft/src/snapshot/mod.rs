//! Snapshots of ranges: sent in checksummed chunks, staged on disk, and installed so that an installation that a crash
//! interrupts is finished at the next start.
//!
//! This module has the chunk format, sending, staging and installing, none of which may run on a Raft
//! thread. The invariants of an installation are in docs/internals/ranges.md.

mod chunk;
mod error;
mod inbox;
mod install;
mod interrupted;
mod metrics;
mod reader;
mod send;
mod send_attempts;
mod settings;
#[cfg(test)]
pub(crate) mod sim_worker;
mod stage;
#[cfg(test)]
mod tests;
mod worker;

pub use error::SnapshotError;
pub use inbox::SnapshotInbox;
pub use install::{RecoverError, finish_recovery, recover};
pub use metrics::damaged_count;
pub use send_attempts::SendAttempts;
pub use settings::{SnapshotSettings, SnapshotSettingsError};
pub use worker::{SnapshotOptions, SnapshotWorker};

use raft::eraftpb::Message;
use rangedb_engine::Snapshot;
use rangedb_raft_log::LogPosition;
use rangedb_types::{NodeId, RangeDescriptor, RangeId, ReplicaId, Timestamp};
use std::path::PathBuf;
use std::sync::Arc;

type Result<T, E = SnapshotError> = std::result::Result<T, E>;

/// A snapshot to send. `data` contains the range as of `position`.
pub struct SendJob {
    pub to_node: NodeId,
    pub to_replica: ReplicaId,
    pub from_replica: ReplicaId,
    pub descriptor: Arc<RangeDescriptor>,
    pub position: LogPosition,
    pub data: Arc<dyn Snapshot>,
    /// The `MsgSnapshot` of raft-rs.
    pub message: Message,
    /// Without it, the snapshot is never withdrawn.
    pub range: Option<Box<dyn SentRange>>,
}

impl SendJob {
    /// See [`SentRange::is_outdated`].
    pub fn is_outdated(&self) -> bool {
        self.range.as_ref().is_some_and(|range| range.is_outdated())
    }
}

/// The range whose snapshot is being sent. No method blocks.
pub trait SentRange: Send + Sync {
    /// True once the range has other bounds or a later term. The snapshot is then withdrawn, unless all of it was read.
    fn is_outdated(&self) -> bool;

    /// A snapshot with more bytes is withdrawn.
    fn bytes_max(&self) -> u64;

    /// Reports that the snapshot has at least `bytes`, which exceed [`Self::bytes_max`].
    fn report_excess(&self, bytes: u64);
}

/// A snapshot that was received completely and verified.
#[derive(Debug)]
pub struct StagedSnapshot {
    pub from_node: NodeId,
    pub to_replica: ReplicaId,
    pub from_replica: ReplicaId,
    /// The descriptor at `position`.
    pub descriptor: RangeDescriptor,
    pub position: LogPosition,
    pub message: Message,
    /// The folder of the staged chunks.
    pub path: PathBuf,
    /// Set by the store if the replica's keys beyond the snapshot stay as a remainder: a timestamp that is closed for
    /// them, or zero.
    pub remainder_closed: Option<Timestamp>,
}

/// Adds a timestamp that is closed at the snapshot's index to its `MsgSnapshot`, in the field that raft-rs leaves to the
/// application. So a recovery can rewind from a replica that has received nothing but the snapshot.
pub fn set_closed_timestamp(message: &mut Message, timestamp: Timestamp) {
    message.mut_snapshot().data = timestamp.0.to_be_bytes().to_vec().into();
}

impl StagedSnapshot {
    /// See [`set_closed_timestamp`]. Zero if the sender knows none.
    pub fn closed_timestamp(&self) -> Timestamp {
        let bytes = self.message.get_snapshot().data[..].try_into();
        Timestamp(bytes.map_or(0, u64::from_be_bytes))
    }
}

/// Called once, on any thread, with true if the peer installed the snapshot.
pub type SendDone = Box<dyn FnOnce(bool) + Send>;

/// Called once, when an offered snapshot is accepted or a delivered one is installed, or with the reason that the
/// response gives the sender.
pub type DeliveryDone = Box<dyn FnOnce(Result<(), String>) + Send>;

/// Called once, with the installed bytes of keys and values, or with the reason why nothing was installed.
pub type InstallDone = Box<dyn FnOnce(Result<u64, SnapshotError>) + Send>;

/// The snapshot worker, as the store uses it. No method blocks.
pub trait Snapshots: Send + Sync {
    /// Sends a snapshot, with limited bandwidth and concurrency. Always calls `done`.
    fn send(&self, job: SendJob, done: SendDone);

    /// Installs a staged snapshot into the data engine, durably: writes the pending-install record, clears the old
    /// data, loads the new data and writes the range state; then removes the staged files and calls `done`. The record
    /// stays until [`Snapshots::finish`].
    fn install(&self, staged: StagedSnapshot, done: InstallDone);

    /// Removes the pending-install record, after the log was durably truncated to the snapshot. (Without the record, a
    /// log that ends before the applied index would be treated as damaged at the next start.)
    fn finish(&self, range_id: RangeId);

    /// Removes a staged snapshot.
    fn discard(&self, staged: StagedSnapshot);
}

/// Receives staged snapshots. `done` is called with `Ok(())` when the snapshot is installed and durable, or with the
/// reason why it was rejected.
pub trait SnapshotReceiver: Send + Sync {
    /// Decides before the transfer whether a snapshot could be installed now. It may still be rejected when it arrives.
    fn offer_snapshot(&self, range: RangeDescriptor, to_replica: ReplicaId, done: DeliveryDone);

    fn deliver_snapshot(&self, staged: StagedSnapshot, done: DeliveryDone);
}
