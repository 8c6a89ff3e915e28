//! Errors of the quorum, with what to do next.

use super::store::StoreError;
use crate::state::SnapshotError;
use rangedb_service::data_dir::DataDirError;
use rangedb_types::{PlacementId, UnsupportedLevel};

/// The member cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("member {id} is not in --peers; add {id}=HOST:PORT, or correct --id")]
    NotInPeers { id: PlacementId },
    #[error("--peers names {count} members; at most {max} are of use, 3 or 5 are usual")]
    TooManyPeers { count: usize, max: usize },
    #[error("--peers gives member {id} a bad address: {source}")]
    Address {
        id: PlacementId,
        #[source]
        source: rangedb_service::grpc::InvalidAddress,
    },
    #[error("election and heartbeat times are wrong: {0}")]
    Timing(String),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("a received snapshot cannot be installed: {0}")]
    Snapshot(#[from] SnapshotError),
    #[error("this member's metadata cannot be read: {0}")]
    Level(#[from] UnsupportedLevel),
    #[error("consensus cannot start: {0}")]
    Raft(String),
}

/// The command was not executed, or its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not executed: this member does not lead.
    #[error("this placement member is not the leader")]
    NotLeader,
    /// The deadline has passed. The command may still be executed.
    #[error("the command was not confirmed in time; it may still take effect")]
    OutcomeUnknown,
    /// The member is stopping, or has failed. The command may still be executed.
    #[error("this placement member has stopped")]
    Stopped,
}

/// Leadership was not confirmed. Nothing was changed, so the call can always be repeated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeadershipError {
    #[error("this placement member is not the leader")]
    NotLeader,
    #[error("a quorum did not confirm leadership in time")]
    Timeout,
    #[error("this placement member has stopped")]
    Stopped,
}

/// The membership was not changed, or the outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("{0}")]
    Refused(String),
    /// The process that should become a member does not answer.
    #[error("{0}")]
    Silent(String),
}

/// Why the member must stop, in one line for the administrator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Failure(pub String);
