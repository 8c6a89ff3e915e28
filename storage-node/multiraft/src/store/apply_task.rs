//! Tasks for the apply threads.

use super::faults::recovery_task::{Replacement, Reply};
use super::placeholders::Placeholder;
use super::replicas::handle::ReplicaHandle;
use super::replicas::range_indexes::IndexReset;
use rangedb_mvcc::state::HistoryFloor;
use rangedb_replica::apply::{Applier, CommittedEntry};
use rangedb_types::{RangeDescriptor, RangeId, ReplicaId};
use std::sync::Arc;

/// A task for an apply thread.
pub enum ApplyTask {
    /// Gives the thread the applied state of a replica that was loaded, created, or installed from a snapshot.
    Register {
        applier: Applier,
        handle: Arc<ReplicaHandle>,
        reset: IndexReset,
        /// Keeps the replica's keys reserved until the apply thread has the new state. Otherwise a merge could take
        /// over the outdated state from before the installation of a snapshot.
        placeholder: Option<Placeholder>,
    },
    Entries {
        range_id: RangeId,
        entries: Vec<CommittedEntry>,
    },
    /// A step of a recovery: hands the data of a sealed replica (one that was taken out of its Raft group) over to new
    /// ranges. The replica must have applied all committed entries.
    Replace(Replacement, Reply<()>),
    /// Requests this range's state, applied up to its freeze, for the left range of a merge.
    HandOver {
        range_id: RangeId,
        request: MergeRequest,
    },
    /// Delivers the state of the right range to the left range, which is stalled at its merge entry.
    Merge {
        left: RangeId,
        right: Box<Applier>,
        /// Reserves the right range's keys, so that it accepts no snapshot before the merge has written its tombstone.
        placeholder: Placeholder,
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
    /// Deletes the data of a replica that is no longer a member of its range, and writes its tombstone.
    Destroy {
        range_id: RangeId,
        /// The range that proves the removal of an outdated replica, which then may leave a remainder.
        newer: Option<Box<RangeDescriptor>>,
    },
    /// Deletes the keys of this range from the remainders, if it shows that they belong to other nodes.
    DiscardRemainders(Box<RangeDescriptor>),
    /// A step of a recovery: creates this range from a remainder.
    RecoverRemainder(Box<RangeDescriptor>, HistoryFloor, Reply<()>),
    Stop,
}

/// A left range's request for the state of the right range that it is about to merge.
#[derive(Clone, Copy, Debug)]
pub struct MergeRequest {
    /// The log index of the right range's freeze.
    pub freeze: u64,
    pub left: RangeId,
    /// The right range's replica on this node.
    pub replica_id: Option<ReplicaId>,
}
