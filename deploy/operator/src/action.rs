//! The changes that the operator makes. Each may be repeated, and may be interrupted at any point.

use crate::resource::SkippedRelease;
use crate::state::{Leaving, Members, ObjectId};
use rangedb_diagnosis::ServerKind;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Writes a workload from its manifest in the resource.
    Apply {
        kind: ServerKind,
        replicas: u32,
    },
    Scale {
        kind: ServerKind,
        replicas: u32,
    },
    WriteMembers(Members),
    StartTrial,
    /// Only changes the status.
    RecordSkippedRelease(SkippedRelease),
    DeletePod(ObjectId),
    MarkClaim(ObjectId, Leaving),
    /// Cancels the drain of the node, then removes the mark.
    KeepNode(ObjectId, u64),
    GrowClaim(ObjectId, String),
    DeleteClaim(ObjectId),
    DrainNode(u64),
    RemoveNode(u64),
    AddMember {
        ordinal: u32,
        id: u64,
    },
    RemoveMember(u64),
    SetReplicationFactor(u32),
    Finalise,
}

/// An action with the words for its event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub action: Action,
    pub reason: &'static str,
    pub message: String,
}
