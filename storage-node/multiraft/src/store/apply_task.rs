//! Tasks for the apply threads.

use super::handle::ReplicaHandle;
use super::range_indexes::IndexReset;
use super::recovery_task::{Replacement, Reply};
use super::span_reservations::SpanReservation;
use rangedb_replica::apply::{Applier, CommittedEntry};
use rangedb_types::{RangeId, ReplicaId};
use std::sync::Arc;

/// A task for an apply thread.
pub enum ApplyTask {
    /// A replica that was loaded, created, or installed from a snapshot.
    Register {
        applier: Applier,
        handle: Arc<ReplicaHandle>,
        reset: IndexReset,
        /// Of the snapshot: no merge takes the state from before it.
        reservation: Option<SpanReservation>,
    },
    Entries {
        range_id: RangeId,
        entries: Vec<CommittedEntry>,
    },
    /// Replaces a sealed replica that has applied all committed entries.
    Replace(Replacement, Reply<()>),
    /// The left range of a merge waits for the state of this range, applied up to its freeze.
    HandOver {
        range_id: RangeId,
        request: MergeRequest,
    },
    /// The state of the right range, which the left range waited for.
    Merge {
        left: RangeId,
        right: Box<Applier>,
        /// Of the right range's keys: it accepts no snapshot until the merge has left its tombstone.
        reservation: SpanReservation,
    },
    /// The next entry of the range merges a range whose replica no longer exists on this node.
    MergeImpossible {
        range_id: RangeId,
    },
    /// The next entry of the range merges a range whose replica on this node is halted.
    Halt {
        range_id: RangeId,
        right: RangeId,
    },
    /// The replica is no longer a member, as another node reported and placement confirmed.
    Destroy {
        range_id: RangeId,
    },
    Stop,
}

/// A left range waits to merge a right range.
#[derive(Clone, Copy, Debug)]
pub struct MergeRequest {
    /// The log index of the right range's freeze.
    pub freeze: u64,
    pub left: RangeId,
    /// The right range's replica on this node.
    pub replica_id: Option<ReplicaId>,
}
