//! The errors of the store. An error that reaches the loop of a thread ends the process.

use rangedb_engine::EngineError;
use rangedb_mvcc::MvccError;
use rangedb_service::advice::REPLACE_NODE;
use rangedb_types::{RangeId, ReplicaId, UnsupportedLevel};

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Mvcc(#[from] MvccError),
    #[error(transparent)]
    Log(#[from] rangedb_raft_log::LogError),
    #[error("the node is stopping")]
    Stopping,

    // An operation has failed.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
    #[error("cannot create the range: {0}")]
    Bootstrap(#[source] Box<StoreError>),
    #[error("replica {0} cannot start: {1}")]
    StartReplica(ReplicaId, #[source] raft::Error),
    #[error("replica {0}: committed entries cannot be read: {1}")]
    ReadCommitted(ReplicaId, #[source] raft::Error),
    #[error("cannot write to the data store: {0}")]
    Write(#[source] EngineError),
    #[error("cannot sync the data store: {0}")]
    Sync(#[source] EngineError),
    #[error("range {0}: cannot install a snapshot: {1}")]
    Install(RangeId, #[source] crate::snapshot::SnapshotError),
    #[error("cannot remove range {0}: {1}")]
    Remove(RangeId, #[source] EngineError),
    #[error("cannot recover range {0}: {1}")]
    Recover(RangeId, #[source] MvccError),

    // The stored state cannot be used.
    #[error("the data of range {0} cannot be read: {1}")]
    Unsupported(RangeId, #[source] UnsupportedLevel),
    #[error("the state of range {0} is incomplete")]
    IncompleteState(RangeId),
    #[error("range {0} lost its state")]
    LostState(RangeId),
    #[error("range {0} existed before the split that creates it")]
    ExistedBeforeSplit(RangeId),
    /// The log of a replica contradicts its applied state or its commit index, as the text describes.
    #[error("{0}; {REPLACE_NODE}")]
    LogMismatch(String),

    // A new replica or a snapshot is refused. The store keeps running.
    #[error("range {0} has no replica on this node")]
    NotMember(RangeId),
    #[error("replica {0} was removed from this node")]
    Tombstone(ReplicaId),
    #[error("its keys overlap those of range {0}")]
    Overlap(RangeId),
    #[error("its keys overlap those that are reserved for range {0}")]
    Reserved(RangeId),
    #[error("{0}")]
    Refused(&'static str),
}
