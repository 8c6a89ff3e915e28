//! The first check of every data request: this node leads the range, and the range has the bounds that the sender
//! expects.

use super::error::RequestError;
use super::latch::Scope;
use super::replica::{LocalReplica, LocalReplicas};
use super::state::{ExecutionState, ExecutionStates, HANDOVER_TIME, RangeMetadata};
use crate::execution::keyspaces::{KeyspaceAdmission, LedRange};
use bytes::Bytes;
use rangedb_multiraft::store::{Leadership, ProposeError, QuorumSpace};
use rangedb_types::limits::WaitTime;
use rangedb_types::{Epoch, FeatureLevel, RangeDescriptor, RangeId, RequestId, Span};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A range that this node led when the request arrived, with the bounds that the request was made for. Proposals and
/// confirmations of the request must be made under this leadership. Cheap to clone: every request of a message has one.
#[derive(Clone)]
pub struct Target {
    parts: Arc<Parts>,
    pub leadership: Leadership,
    /// The bytes that the request has reserved in key spaces. They are kept here because a proposal keeps its target
    /// until the outcome is settled.
    pub keyspaces: Option<Arc<KeyspaceAdmission>>,
    /// When the request stops waiting for others, as its gateway has told. `None` for the node's own requests.
    pub waits_end: Option<Instant>,
}

struct Parts {
    replica: Arc<dyn LocalReplica>,
    state: Arc<ExecutionState>,
    /// The descriptor when the request arrived. Its bounds are those of the leadership; its replicas may have changed
    /// since.
    descriptor: Arc<RangeDescriptor>,
    replicas: Arc<dyn LocalReplicas>,
}

/// Finds the range of a request and checks epoch and leadership. `span` returns what the request touches; it is called
/// only for an `EpochMismatch`.
pub fn resolve_target(
    replicas: &Arc<dyn LocalReplicas>,
    states: &ExecutionStates,
    range_id: RangeId,
    epoch: Epoch,
    span: impl FnOnce() -> Span,
) -> Result<Target, RequestError> {
    let replica = replicas.replica(range_id).ok_or(RequestError::RangeNotFound(range_id))?;
    let descriptor = replica.descriptor();
    // A stalled replica cannot learn of a new leader. Any other answer would make the gateway retry on this node.
    if replica.is_stalled() {
        return Err(RequestError::NotLeader { leader: None, range: descriptor });
    }
    if descriptor.epoch.version != epoch.version {
        return Err(RequestError::EpochMismatch { ranges: replicas.overlapping(&span()) });
    }
    let leadership = current_leadership(&*replica, &descriptor)?;
    let state = states.get_or_create(range_id, replica.replica_id());
    states.mark_used(range_id, &state);
    let parts = Parts { replica, state, descriptor, replicas: Arc::clone(replicas) };
    Ok(Target { parts: Arc::new(parts), leadership, keyspaces: None, waits_end: None })
}

/// Returns the replica's leadership. Fails if the replica is not a leader that can serve, or if it leads with other
/// bounds than those of `descriptor`.
fn current_leadership(
    replica: &dyn LocalReplica,
    descriptor: &Arc<RangeDescriptor>,
) -> Result<Leadership, RequestError> {
    match replica.leadership() {
        Some(leadership) if leadership.epoch.version == descriptor.epoch.version => Ok(leadership),
        Some(_) => Err(RequestError::NotReady("the range's bounds are changing")),
        None => match replica.leader() {
            Some(leader) if leader.replica_id == replica.replica_id() => {
                Err(RequestError::NotReady("the leader has just been elected"))
            }
            leader => {
                replica.wake();
                Err(RequestError::NotLeader { leader, range: Arc::clone(descriptor) })
            }
        },
    }
}

/// The error that names the leader that the replica knows now.
pub fn not_leader(replica: &dyn LocalReplica) -> RequestError {
    RequestError::NotLeader { leader: replica.leader(), range: replica.descriptor() }
}

/// The error of a request whose proposal for `span` failed. It is `OutcomeUnknown` unless the proposal certainly has no
/// effect, because it never entered a log or its entry was refused when it was applied.
pub fn propose_error(
    error: &ProposeError,
    replica: &dyn LocalReplica,
    replicas: &dyn LocalReplicas,
    span: &Span,
) -> RequestError {
    match error {
        ProposeError::NotLeader => not_leader(replica),
        ProposeError::EpochMismatch => {
            RequestError::EpochMismatch { ranges: replicas.overlapping(span) }
        }
        ProposeError::Frozen => RequestError::NotReady("the range is being merged"),
        ProposeError::TransferringLeadership => {
            RequestError::NotReady("the leadership of the range is being transferred")
        }
        ProposeError::OutOfSequence => {
            RequestError::NotReady("an earlier put of the key has failed, or the range is changing")
        }
        ProposeError::Overloaded => RequestError::Overloaded("too many proposals wait"),
        ProposeError::OutcomeUnknown => {
            RequestError::OutcomeUnknown("leadership was lost during the proposal")
        }
        ProposeError::Stopping => RequestError::OutcomeUnknown("the node is stopping"),
    }
}

impl Target {
    pub fn replica(&self) -> &dyn LocalReplica {
        &*self.parts.replica
    }

    pub fn state(&self) -> &Arc<ExecutionState> {
        &self.parts.state
    }

    pub fn range_id(&self) -> RangeId {
        self.parts.descriptor.range_id
    }

    /// The range's bounds.
    pub fn span(&self) -> &Span {
        &self.parts.descriptor.span
    }

    /// The Raft term of the leadership.
    pub const fn term(&self) -> u64 {
        self.leadership.term
    }

    pub fn is_active(&self, level: FeatureLevel) -> bool {
        self.parts.replicas.active_level() >= level
    }

    pub fn led_range(&self) -> LedRange {
        LedRange {
            range_id: self.range_id(),
            version: self.leadership.epoch.version,
            term: self.term(),
        }
    }

    /// Refuses keys outside the range: the sender used the descriptor of another range.
    pub fn check_keys(&self, keys: &[Bytes]) -> Result<(), RequestError> {
        let outside = keys.iter().find(|key| !self.span().contains(key));
        outside.map_or(Ok(()), |key| Err(self.epoch_mismatch(&Span::of_key(key))))
    }

    /// The present metadata of the range, if it is in memory.
    pub fn cached_metadata(&self) -> Option<Arc<RangeMetadata>> {
        self.state().metadata.get(self.replica().metadata_generation())
    }

    /// The metadata of the range, if it is known without the engine that no key of the scope has an intent. The caller
    /// holds the latch of the scope, and uses the result only for a proposal.
    pub fn metadata_without_intents(&self, scope: &Scope) -> Option<Arc<RangeMetadata>> {
        let metadata = self.cached_metadata()?;
        let is_free = metadata.tombstones.intents().is_empty()
            && self.state().intents.is_free(self.leadership, scope);
        is_free.then_some(metadata)
    }

    /// The end of a wait for other requests or transactions that could otherwise last `until` then.
    pub fn wait_until(&self, until: Instant) -> Instant {
        self.waits_end.map_or(until, |end| end.min(until))
    }

    /// The length of a wait at the distances of this cluster.
    pub fn limit(&self, time: WaitTime) -> Duration {
        time.at(self.parts.replicas.longest_round_trip())
    }

    /// Gives a write that has met an intent its key when that intent is gone, ahead of new intents.
    pub fn claim(&self, write: RequestId, key: &Bytes) {
        self.state().waiters.claim(write, key, self.limit(HANDOVER_TIME));
    }

    /// Refuses new data while the disks of the range's replicas are full.
    /// The error is `NotReady` if another replica could accept the data as the leader.
    pub fn check_disk_space(&self) -> Result<(), RequestError> {
        match self.parts.replicas.quorum_space(&self.parts.descriptor) {
            QuorumSpace::Available => Ok(()),
            QuorumSpace::LeaderFull => Err(RequestError::NotReady(
                "the disk of the range's leader is full; leadership is being transferred",
            )),
            QuorumSpace::QuorumFull => Err(RequestError::StorageFull),
        }
    }

    /// Refuses new data for which the disks or its key space have no room. Call it once no applied attempt of the write
    /// was found. `renewed_bytes` is the size of a value that is stored again.
    pub fn confirm_room(&self, renewed_bytes: u64) -> Result<(), RequestError> {
        self.check_disk_space()?;
        self.keyspaces.as_ref().map_or(Ok(()), |admission| admission.confirm(renewed_bytes))
    }

    /// The error that carries the current descriptors of `span`.
    pub fn epoch_mismatch(&self, span: &Span) -> RequestError {
        RequestError::EpochMismatch { ranges: self.parts.replicas.overlapping(span) }
    }

    /// The error of a request whose proposal failed.
    pub fn propose_error(&self, error: &ProposeError) -> RequestError {
        propose_error(error, self.replica(), &*self.parts.replicas, self.span())
    }

    /// The error of a request whose target is no longer current.
    pub fn outdated(&self) -> RequestError {
        let descriptor = self.replica().descriptor();
        if descriptor.epoch.version == self.leadership.epoch.version {
            return not_leader(self.replica());
        }
        self.epoch_mismatch(self.span())
    }

    /// True if both are of the same replica and leadership.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(self.state(), other.state()) && self.leadership == other.leadership
    }

    /// True if this replica still leads in the same term and with the same bounds.
    pub fn is_current(&self) -> bool {
        self.replica().leadership().is_some_and(|now| {
            now.term == self.leadership.term && now.epoch.version == self.leadership.epoch.version
        })
    }

    /// Adopts the present leadership of the same range, for requests that have waited.
    pub fn refresh(&mut self) -> Result<(), RequestError> {
        if self.is_current() {
            return Ok(());
        }
        let descriptor = self.replica().descriptor();
        if descriptor.epoch.version != self.leadership.epoch.version {
            return Err(self.outdated());
        }
        self.leadership = current_leadership(self.replica(), &descriptor)?;
        Ok(())
    }
}
