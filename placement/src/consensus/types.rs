//! The type parameters of openraft.

use super::runtime::DetachingRuntime;
use crate::state::{LoggedCommand, Response, StoreId};
use rangedb_types::PlacementId;
use serde::{Deserialize, Serialize};
use std::io::Cursor;

openraft::declare_raft_types!(
    /// Commands and responses of the state machine; snapshots are bytes.
    pub TypeConfig:
        D = LoggedCommand,
        R = Response,
        NodeId = PlacementId,
        Node = Member,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = DetachingRuntime,
);

/// A member in the quorum's membership: its address, and the store id of its data folder. Neither changes for one id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub address: String,
    pub store_id: StoreId,
}

/// The payload of the call `Campaign`.
#[derive(Serialize, Deserialize)]
pub(super) struct Campaign {
    /// That of the leader that hands over.
    #[serde(flatten)]
    pub(super) vote: Vote,
    /// The member skips a term, and so gets the votes of candidates with higher ids, too.
    pub(super) skips_term: bool,
}

pub(super) type Raft = openraft::Raft<TypeConfig>;
pub(super) type Entry = openraft::Entry<TypeConfig>;
pub(super) type LogId = openraft::LogId<PlacementId>;
pub(super) type Vote = openraft::Vote<PlacementId>;
pub(super) type EffectiveMembership = openraft::EffectiveMembership<PlacementId, Member>;
pub(super) type Membership = openraft::Membership<PlacementId, Member>;
pub(super) type StoredMembership = openraft::StoredMembership<PlacementId, Member>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<PlacementId, Member>;
pub(super) type Snapshot = openraft::Snapshot<TypeConfig>;
pub(super) type StorageError = openraft::StorageError<PlacementId>;
pub(super) type RaftError<E = openraft::error::Infallible> =
    openraft::error::RaftError<PlacementId, E>;
