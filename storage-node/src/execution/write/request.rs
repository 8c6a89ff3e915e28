//! The requests that the writer executes.

use crate::execution::error::RequestError;
use crate::execution::latch::{Latch, Mode, Scope};
use crate::execution::state::WriteGuards;
use crate::execution::target::Target;
use crate::execution::write_path::{Evaluated, Latched, Proposal, Timestamped, metrics};
use bytes::Bytes;
use rangedb_mvcc::{Condition, Mutation};
use rangedb_types::limits::REQUEST_ID_LIFETIME_MS;
use rangedb_types::{RequestId, Span, Timestamp, planted};
use std::time::Duration;
use tokio::time::Instant;

/// What a write does.
#[derive(Clone, Debug)]
pub enum WriteOperation {
    Put {
        key: Bytes,
        /// The new value. `None` renews the key's time to live by writing its present value again.
        value: Option<Bytes>,
        /// How long after the write the value expires. Zero: it does not.
        ttl_ms: u64,
        condition: Condition,
    },
    Delete {
        key: Bytes,
        condition: Condition,
    },
    DeleteRange {
        span: Span,
    },
}

impl WriteOperation {
    /// What the write latches.
    pub fn scope(&self) -> Scope {
        match self {
            Self::Put { key, .. } | Self::Delete { key, .. } => Scope::Key(key.clone()),
            Self::DeleteRange { span } => Scope::Span(span.clone()),
        }
    }

    /// The first key, and the bytes that the write adds.
    pub fn first_key_and_size(&self) -> (Bytes, usize) {
        match self {
            Self::Put { key, value: Some(value), .. } => (key.clone(), key.len() + value.len()),
            Self::Put { key, .. } | Self::Delete { key, .. } => (key.clone(), key.len()),
            Self::DeleteRange { span } => (Bytes::copy_from_slice(&span.start), 0),
        }
    }

    pub(super) fn mutations(&self, version: Timestamp, request_id: RequestId) -> Vec<Mutation> {
        match self {
            Self::Put { key, value, ttl_ms, .. } => {
                let value = value.as_ref().expect("a renewal has read the present value");
                rangedb_mvcc::put(key, value, *ttl_ms, version, request_id)
            }
            Self::Delete { key, .. } => rangedb_mvcc::delete(key, version, request_id),
            Self::DeleteRange { span } => rangedb_mvcc::delete_range(span, version, request_id),
        }
    }

    pub(super) const fn condition(&self) -> Condition {
        match self {
            Self::Put { condition, .. } | Self::Delete { condition, .. } => *condition,
            Self::DeleteRange { .. } => Condition::None,
        }
    }

    /// True if the write depends on the present value of its key.
    pub(super) fn reads_value(&self) -> bool {
        matches!(self, Self::Put { value: None, .. }) || self.condition() != Condition::None
    }
}

/// What a write asks of the node besides its operation and its condition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WritePolicy {
    /// `WriteCondition.aligned`, which the etcd API sets:
    /// - The write gets an aligned timestamp, which no other write has, because versions become revisions.
    /// - The condition also fails if a span with the key may have been deleted since the write's `seen_version`, because a
    ///   late write must not outlive the removal of its store.
    /// - The check of the condition counts as a read for the version cache, because keys are created without a get.
    pub is_aligned: bool,
    /// Of a chained put, or of a deletion that ends a chain: the version of revision 0 of its etcd store.
    pub chain_base: Option<Timestamp>,
    /// The time to live is the caller's, so it is the same in all attempts. The default of a key space may change.
    pub has_own_ttl: bool,
}

/// Identifies the logical write to which an attempt belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteIdentity {
    pub request_id: RequestId,
    /// A timestamp of the oracle from before the first attempt.
    pub seen_version: Timestamp,
    /// True if the caller knows of an earlier attempt that may have been applied. False proves nothing, because a proxy
    /// repeats requests unchanged.
    pub retry: bool,
    /// If true, all versions that are still kept are searched for an earlier attempt, also those below `seen_version`.
    /// The write goes ahead even if garbage collection may have removed one.
    pub search_kept_only: bool,
    pub policy: WritePolicy,
}

impl WriteIdentity {
    /// The identity of a first attempt.
    pub fn first(request_id: RequestId, seen_version: Timestamp) -> Self {
        let policy = WritePolicy::default();
        Self { request_id, seen_version, retry: false, search_kept_only: false, policy }
    }

    /// An earlier attempt is searched for above this version.
    pub const fn search_floor(&self) -> Timestamp {
        if self.search_kept_only { Timestamp::ZERO } else { self.seen_version }
    }

    /// True if an earlier attempt must be searched for. False is final only under the latch of the write.
    pub fn needs_lookup(&self, target: &Target) -> bool {
        if planted!("retry-overwrites-later-write") {
            return self.retry;
        }
        let state = target.state();
        self.retry
            || state.timestamp_gate.needs_lookup(target.leadership, self.seen_version)
            || (state.recent_requests.may_contain(self.request_id, self.seen_version)
                && !planted!("copy-is-applied-again"))
    }

    /// True if the request is so old at `now` that a fence for it may have expired. All its attempts are then refused.
    pub(super) fn is_too_old(&self, now: Timestamp) -> bool {
        now.since(self.seen_version) > Duration::from_millis(REQUEST_ID_LIFETIME_MS)
    }

    /// Refuses to write at `version` if the request is too old by then, or if `version` is not above `seen_version`:
    /// retries search only above `seen_version`, and would miss the write.
    pub(super) fn check_version(&self, version: Timestamp) -> Result<(), RequestError> {
        if version <= self.seen_version {
            let message = "the seen version is in the future; use one that was returned";
            return Err(RequestError::Invalid(message.to_owned()));
        }
        match (self.is_too_old(version), self.retry) {
            (false, _) => Ok(()),
            (true, false) => Err(RequestError::Fenced),
            (true, true) => Err(RequestError::OutcomeUnknown(
                "the retry is too late: the outcome of the write can no longer be found",
            )),
        }
    }

    /// Called after a search has found no earlier attempt. Fails with `OutcomeUnknown` if garbage collection may have
    /// removed the versions of such an attempt.
    pub fn check_searched(&self, safe_point: Timestamp) -> Result<(), RequestError> {
        if self.seen_version < safe_point && !self.search_kept_only {
            let why = "the versions that it may have written are no longer kept";
            return Err(RequestError::OutcomeUnknown(why));
        }
        Ok(())
    }
}

/// One attempt of a write.
pub struct Write {
    pub target: Target,
    pub operation: WriteOperation,
    pub identity: WriteIdentity,
    pub deadline: Instant,
}

impl Write {
    /// Unconditional first attempts share their latch: they read nothing but their chain, and each gets its own timestamp.
    pub(super) fn enqueue_latch(&self) -> Result<Latch, RequestError> {
        let latches = &self.target.state().latches;
        match self.operation.scope() {
            scope @ Scope::Key(_) if !self.identity.retry && !self.operation.reads_value() => {
                let mode = match (self.identity.policy.chain_base, &self.operation) {
                    (None, _) => Mode::Shared,
                    (Some(_), WriteOperation::Put { .. }) => Mode::Chained,
                    (Some(_), _) => return latches.enqueue(scope, Mode::Exclusive),
                };
                latches.enqueue_shared(scope, mode, self.identity.request_id)
            }
            scope => latches.enqueue(scope, Mode::Exclusive),
        }
    }

    pub(super) fn into_proposal(
        self,
        latched: Latched,
        timestamped: Timestamped,
    ) -> Result<Proposal, RequestError> {
        let version = timestamped.version();
        self.identity.check_version(version)?;
        if self.identity.policy.is_aligned {
            metrics::ALIGNED.inc();
        }
        self.target.state().recent_requests.add(self.identity.request_id, version);
        let mutations = self.operation.mutations(version, self.identity.request_id);
        Proposal::new(latched, timestamped, mutations)
    }
}

impl Evaluated for Write {
    fn check_guards(&self, guards: &WriteGuards) -> Result<(), RequestError> {
        match &self.operation {
            WriteOperation::Put { key, .. } | WriteOperation::Delete { key, .. } => {
                guards.check_key(key, None)
            }
            WriteOperation::DeleteRange { span } => guards.check_span(span, None),
        }
    }

    fn is_aligned(&self) -> bool {
        self.identity.policy.is_aligned && !planted!("etcd-write-not-aligned")
    }
}

/// Asks whether a write was committed. If it was not, it never will be.
pub struct CommitStatusQuery {
    pub target: Target,
    /// The key of the write, or the start of the deleted span.
    pub key: Bytes,
    pub identity: WriteIdentity,
    pub deadline: Instant,
}
