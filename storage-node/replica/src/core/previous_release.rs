//! What replicas on nodes of the release 49b7c6a0 need during a rolling upgrade. This module can go, together with the
//! quiesce message and `PushClosedTimestamps`, when a rolling upgrade from that release is no longer supported.
//!
//! That release has no support between nodes:
//!
//! * A leader's lease rests on a promise that each follower gives for each of its messages.
//! * A leader of an idle range sends a quiesce message. A follower at the same point then stops ticking until it gets
//!   any other input, or until the leader's node is silent or opens a new stream.

use super::Replica;
use super::binding::Binding;
use crate::input::{Input, QuiescePoint};
use crate::options::LEASE_PROMISE_MAX;
use rangedb_types::{MonotonicTime, ReplicaId};

/// A leader ticks this often before it sends a quiesce message. Its heartbeats bring the followers to its point.
const TICKS_BEFORE_QUIESCE: u32 = 6;

#[derive(Default)]
pub(super) struct PreviousRelease {
    /// The end of the promise for the last message of a leader that arrived in no support epoch.
    promised_until: MonotonicTime,
    /// The point of the quiesce message that this replica has sent or accepted, until its next input.
    pub point: Option<QuiescePoint>,
}

impl PreviousRelease {
    pub fn promise(&mut self, now: MonotonicTime) {
        self.promised_until = self.promised_until.max(now + LEASE_PROMISE_MAX);
    }

    pub fn is_promised(&self, now: MonotonicTime) -> bool {
        now < self.promised_until
    }
}

impl Replica {
    /// The point at which this replica is quiescent by a quiesce message. It has not voted since.
    #[must_use]
    pub fn quiesce_point(&self) -> Option<QuiescePoint> {
        self.previous_release.point.filter(|_| self.is_quiescent())
    }

    /// True if a follower with the whole log would accept a quiesce message.
    pub(super) fn is_ready_for_quiesce(&self, progress: &raft::Progress) -> bool {
        self.quiescence.active_ticks >= TICKS_BEFORE_QUIESCE
            && progress.committed_index == self.last_index()
    }

    /// Handles a quiesce message. The follower binds itself to the frames of the leader's node.
    pub(super) fn follow_quiesce(&mut self, leader: ReplicaId, point: QuiescePoint) {
        let agrees = !self.is_leader()
            && self.leader_id() == Some(leader)
            && (self.term(), self.last_index()) == (point.term, point.index)
            && self.is_log_applied();
        // A binding that was named to a leader of this release stays.
        if agrees
            && self.elections.binding.is_none()
            && let Some(node_id) = self.descriptor.replica(leader).map(|it| it.node_id)
            && let Some(promise) = self.support.promise_to(node_id)
        {
            self.elections.binding = Some(Binding { term: point.term, leader, node_id, promise });
            self.previous_release.point = Some(point);
        }
    }

    /// Call before an input is handled. Such a leader sends no release, so the input ends the binding.
    pub(super) fn end_quiesce(&mut self, input: &Input) {
        let is_ended = !matches!(input, Input::Quiesce { .. });
        if is_ended && self.previous_release.point.take().is_some() {
            self.elections.binding = None;
        }
    }
}
