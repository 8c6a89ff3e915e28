//! Executes single writes and commit status queries.

use super::chain::{NextPut, check_deletion};
use super::request::{CommitStatusQuery, Write, WriteIdentity, WriteOperation};
use crate::execution::error::{KEYS_AWAITED, RequestError};
use crate::execution::latch::{Latch, Latches, Mode, NOT_GRANTED_IN_TIME, Scope};
use crate::execution::read::{RangeSnapshot, Reader, needs_confirmation};
use crate::execution::state::RangeMetadata;
use crate::execution::write_path::{Evaluated as _, Latched, Proposal, metrics};
use bytes::Bytes;
use rangedb_engine::Snapshot;
use rangedb_host::fault_point;
use rangedb_mvcc::txn::{intents_below, load_intent};
use rangedb_mvcc::{
    ConditionError, DeleteRangeProgress, ExpectedWrite, FenceSet, TombstoneSet, check_condition,
    current_value, fence, find_delete_range, find_request, is_other_write,
};
use rangedb_types::{FeatureLevel, RangeId, RequestId, Span, Timestamp};
use std::sync::Arc;

/// Maximum number of fences of one range while they name no key, because a split copies those to all of its parts.
const FENCES_WITHOUT_KEY_MAX: usize = 100_000;
/// Maximum number of expired fences that the proposal of a new fence removes.
const FENCES_REMOVED_MAX: usize = 64;

/// Executes writes. The module documentation explains the order of its operations.
pub struct Writer {
    pub(super) reader: Arc<Reader>,
    /// Latches on the records of fences. Writes of different keys may have the same request id, and then share a record.
    fence_latches: Latches,
}

impl Writer {
    pub fn new(reader: Arc<Reader>) -> Arc<Self> {
        Arc::new(Self { reader, fence_latches: Latches::default() })
    }

    /// True if the write, whose latch is held, needs nothing but a timestamp.
    pub(super) fn is_plain(&self, write: &Write) -> bool {
        !matches!(write.operation, WriteOperation::DeleteRange { .. })
            && write.identity.policy.chain_base.is_none()
            && write.target.keyspaces.as_ref().is_none_or(|it| it.has_room())
            && self.passes_in_memory(write)
    }

    /// True if it is known without reading the engine that the write passes all preconditions.
    fn passes_in_memory(&self, write: &Write) -> bool {
        let Write { target, operation, identity, .. } = write;
        if identity.needs_lookup(target) {
            return false;
        }
        let metadata = match operation {
            _ if !operation.reads_value() => target.metadata_without_intents(&operation.scope()),
            WriteOperation::Put { key, condition, value: Some(_), .. }
            | WriteOperation::Delete { key, condition } => {
                let current = self.reader.get_latched(target, key);
                current
                    .filter(|it| condition.holds(it.as_ref()))
                    .and_then(|_| target.cached_metadata())
            }
            _ => None,
        };
        metadata.is_some_and(|metadata| {
            !is_fenced(&metadata, identity.request_id)
                && !fails_span_check(&metadata, operation, identity)
        })
    }

    /// Executes a write whose latch is queued.
    pub(super) async fn write(
        &self,
        mut write: Write,
        latch: Latch,
    ) -> Result<Timestamp, RequestError> {
        let applied = write.target.replica().applied_index();
        let until = write.target.wait_until(write.deadline);
        let latched = Latched::wait(&mut write.target, latch, until).await;
        let latched = latched.map_err(|refusal| {
            // A range that has applied other writes meanwhile works, and only the keys are busy.
            let is_busy = refusal == NOT_GRANTED_IN_TIME
                && write.target.replica().applied_index() > applied
                && write.target.is_current();
            if is_busy { KEYS_AWAITED } else { refusal }
        })?;
        let mut decision = self.check_preconditions(&write, Timestamp::ZERO).await;
        if let Ok(WriteDecision::TimeNeeded) = decision {
            let now = self.reader.timestamps.get(write.deadline).await?;
            decision = self.check_preconditions(&write, now).await;
        }
        let (mut expires, mut renewed_bytes) = (None, 0);
        match decision {
            Ok(WriteDecision::Propose) => {}
            Ok(WriteDecision::ProposeBefore(expiry)) => expires = Some(expiry),
            Ok(WriteDecision::Renew { value, expiry }) => {
                (renewed_bytes, expires) = (value.len() as u64, expiry);
                if let WriteOperation::Put { value: missing, .. } = &mut write.operation {
                    *missing = Some(value);
                }
            }
            Ok(WriteDecision::TimeNeeded) => unreachable!("the time was given"),
            Ok(WriteDecision::ProposeRest(span)) => {
                write.operation = WriteOperation::DeleteRange { span }
            }
            Ok(WriteDecision::AlreadyApplied(version)) => {
                metrics::ALREADY_APPLIED.inc();
                return latched.release_and_confirm(write.deadline).await.map(|()| version);
            }
            Err(error) => {
                let error = read_only_first(&write, error);
                return self.refuse(write, latched, error).await;
            }
        }
        if let WriteOperation::Put { .. } = write.operation {
            write.target.confirm_room(renewed_bytes)?;
        }
        match write.identity.policy.chain_base {
            Some(base) => Box::pin(self.propose_in_chain(write, latched, base)).await,
            None => self.timestamp_and_propose(write, latched, expires).await,
        }
    }

    async fn propose_in_chain(
        &self,
        write: Write,
        mut latched: Latched,
        base: Timestamp,
    ) -> Result<Timestamp, RequestError> {
        let error = if let WriteOperation::Delete { key, .. } = &write.operation {
            match check_deletion(&self.reader, &write, key).await {
                Ok(()) => return self.timestamp_and_propose(write, latched, None).await,
                Err(error) => error,
            }
        } else {
            match NextPut::wait(&self.reader, &write, &mut latched, base).await {
                Ok(next) => return next.propose(write, latched).await,
                Err(error) => error,
            }
        };
        // A write that needs a transaction is not recorded as a conflict.
        if matches!(error, RequestError::ConditionFailed { .. }) && !write.identity.retry {
            return Err(error);
        }
        self.refuse(write, latched, error).await
    }

    /// Checks whether an earlier attempt was applied, whether the request is fenced off, and whether the condition
    /// holds. `now` is zero, or a timestamp that was fetched after the latch was granted. A result that leads to no
    /// proposal was read under the lease, which the caller must confirm.
    async fn check_preconditions(
        &self,
        write: &Write,
        now: Timestamp,
    ) -> Result<WriteDecision, RequestError> {
        let Write { target, operation, identity, deadline, .. } = write;
        let (lookup, is_blind) = (identity.needs_lookup(target), !operation.reads_value());
        if self.passes_in_memory(write) {
            return Ok(WriteDecision::Propose);
        }
        self.reader.load_intents(target, *deadline).await;
        let (operation, identity) = (operation.clone(), *identity);
        let cache = identity.policy.is_aligned.then(|| (Arc::clone(&self.reader), target.clone()));
        let evaluate = move |view: &RangeSnapshot| {
            if let Some((reader, target)) = &cache {
                reader.report_check(target, &operation.first_key_and_size().0);
            }
            evaluate_preconditions(view, &operation, &identity, lookup, now)
        };
        if is_blind {
            // A decision to propose may come from a state without a lease, because consensus confirms it.
            let local = self.reader.read_local(target, *deadline, evaluate.clone()).await?;
            let proposes =
                matches!(local.value, Ok(WriteDecision::Propose | WriteDecision::ProposeRest(_)));
            if proposes || local.is_leased {
                return local.value;
            }
        }
        self.reader.read_leased(target, *deadline, evaluate).await
    }

    /// Refuses a write, once the leadership is confirmed. A retry whose condition does not hold, or whose key is
    /// read-only, is fenced off first: a delayed earlier attempt could otherwise succeed once the value or the guard has
    /// changed.
    async fn refuse(
        &self,
        write: Write,
        latched: Latched,
        error: RequestError,
    ) -> Result<Timestamp, RequestError> {
        let (key, _) = write.operation.first_key_and_size();
        if error == RequestError::Fenced {
            // A write guard may have caused the fence, in a refusal whose answer was lost. The retry then gets that
            // refusal again.
            let refusal = write.check_guards(&write.target.state().write_guards).err();
            let Write { target, identity, deadline, .. } = write;
            if identity.retry {
                // The fence may name another key, and leave this one in a split. A version that is found is not that of
                // this write, for which the search has already failed.
                let query = CommitStatusQuery { target, key, identity, deadline };
                self.commit_status_latched(query, latched).await?;
            } else {
                latched.release_and_confirm(deadline).await?;
            }
            return Err(refusal.filter(RequestError::is_guarded).unwrap_or(error));
        }
        match &error {
            RequestError::ConditionFailed { .. } => write.target.state().conflicts.record(&key),
            error => write.target.state().conflicts.record_refusal(error),
        }
        if let (RequestError::KeyLocked { .. }, Scope::Key(_)) = (&error, write.operation.scope()) {
            write.target.claim(write.identity.request_id, &key);
        }
        let may_change =
            error.is_guarded() || matches!(error, RequestError::ConditionFailed { .. });
        if !(may_change && write.identity.retry) {
            let refusal = Err(error);
            if needs_confirmation(&refusal) {
                latched.release_and_confirm(write.deadline).await?;
            }
            return refusal;
        }
        let Write { target, identity, deadline, .. } = write;
        let query = CommitStatusQuery { target, key, identity, deadline };
        self.commit_status_latched(query, latched).await?.ok_or(error)
    }

    /// Fetches a timestamp for a write and proposes it.
    /// `expires`: the write depends on a value that is gone at this timestamp.
    pub(super) async fn timestamp_and_propose(
        &self,
        write: Write,
        latched: Latched,
        expires: Option<Timestamp>,
    ) -> Result<Timestamp, RequestError> {
        let timestamped = latched.timestamp(&*self.reader.timestamps, &write, write.deadline).await;
        let unexpired = timestamped.and_then(|it| match expires {
            Some(expiry) if expiry <= it.version() => {
                Err(RequestError::ConditionFailed { current: None })
            }
            _ => Ok(it),
        });
        let timestamped = match unexpired {
            Ok(timestamped) => timestamped,
            Err(error) => return self.refuse(write, latched, error).await,
        };
        let target = &write.target;
        target.state().timestamp_gate.init_lookup_floor(target.leadership, timestamped.version());
        fault_point!(task "before a write is proposed");
        write.into_proposal(latched, timestamped)?.send_until_committed().await
    }

    /// Returns the version at which a request was committed. Before it returns `None`, it makes sure that no attempt of
    /// the request can be applied later.
    pub(super) async fn commit_status(
        &self,
        mut query: CommitStatusQuery,
        latch: Latch,
    ) -> Result<Option<Timestamp>, RequestError> {
        let latched = Latched::wait(&mut query.target, latch, query.deadline).await?;
        self.commit_status_latched(query, latched).await
    }

    /// As `commit_status`, under the latch of the key.
    async fn commit_status_latched(
        &self,
        query: CommitStatusQuery,
        latched: Latched,
    ) -> Result<Option<Timestamp>, RequestError> {
        let CommitStatusQuery { target, key, identity, deadline } = query;
        let (range_id, request_id) = (target.range_id(), identity.request_id);
        let record = [&range_id.0.to_be_bytes()[..], &request_id.0.to_be_bytes()[..]].concat();
        let mut record = self.fence_latches.enqueue(Scope::Key(record.into()), Mode::Exclusive)?;
        record.wait(deadline).await?;
        // The time is fetched before the fences are read. A fence that has expired by `now` can be removed, because
        // later attempts of its request are refused as too old.
        let now = self.reader.timestamps.get(deadline).await?;
        let names_key = target.is_active(FeatureLevel::SIXTH);
        let named = if names_key { &key[..] } else { &[][..] };
        let mut mutations = vec![fence::fence_at_key(range_id, request_id, now, named)];
        let evaluate = move |view: &RangeSnapshot| {
            evaluate_status(view, range_id, &key, identity, now, names_key)
        };
        // Most outcomes are returned without a Raft proposal, so the read must confirm that this replica still leads.
        let expired = match self.reader.read_confirmed(&target, deadline, evaluate).await? {
            CommitStatus::Committed(version) => return Ok(Some(version)),
            CommitStatus::Fenced => return Ok(None),
            CommitStatus::FencedForOtherKey => {
                mutations = vec![fence::fence(range_id, request_id, now)];
                Vec::new()
            }
            CommitStatus::Undecided { expired } => expired,
        };
        if identity.is_too_old(now) {
            // No fence is needed: every later attempt is refused as too old.
            return Ok(None);
        }
        mutations.extend(expired.into_iter().map(|id| fence::remove_fence(range_id, id)));
        metrics::FENCES.inc();
        fault_point!(task "before a fence");
        Proposal::without_timestamp(latched, mutations, Timestamp::ZERO)?.send().await?;
        Ok(None)
    }
}

/// Reports a read-only key before a failed condition or an intent.
fn read_only_first(write: &Write, error: RequestError) -> RequestError {
    match (write.check_guards(&write.target.state().write_guards), &error) {
        (
            Err(read_only @ RequestError::ReadOnly(_)),
            RequestError::ConditionFailed { .. } | RequestError::KeyLocked { .. },
        ) if !write.identity.retry => read_only,
        _ => error,
    }
}

pub(super) fn is_fenced(metadata: &RangeMetadata, request_id: RequestId) -> bool {
    metadata.fences.get(request_id).is_some()
}

/// True if the write is aligned, and a span with its key may have been deleted since `seen_version`.
fn fails_span_check(
    metadata: &RangeMetadata,
    operation: &WriteOperation,
    identity: &WriteIdentity,
) -> bool {
    if !identity.policy.is_aligned {
        return false;
    }
    let (key, _) = operation.first_key_and_size();
    // Such a deletion leaves a range tombstone above `seen_version`. If the safe point has passed
    // `seen_version`, that tombstone may have been collected, so a deletion cannot be ruled out.
    identity.seen_version < metadata.safe_points.highest(|span| span.contains(&key))
        || metadata.tombstones.hides(&key, identity.seen_version, Timestamp::MAX)
}

/// How a write continues after its preconditions were checked.
enum WriteDecision {
    /// The write must be proposed.
    Propose,
    /// The write depends on a value that expires at this timestamp, so it must get a lower version.
    ProposeBefore(Timestamp),
    /// The present value, which is written again, and when it expires.
    Renew { value: Bytes, expiry: Option<Timestamp> },
    /// The value may have expired, so the check must be repeated with a fresh timestamp.
    TimeNeeded,
    /// An earlier attempt of a `DeleteRange` deleted the beginning of its span, which was a separate range then. Only
    /// the remaining span, given here, must be proposed.
    ProposeRest(Span),
    /// An earlier attempt was applied at this version.
    AlreadyApplied(Timestamp),
}

/// Checks a write against earlier attempts (if `lookup`), fences, intents and its condition. Blocks on the engine.
fn evaluate_preconditions(
    view: &RangeSnapshot,
    operation: &WriteOperation,
    identity: &WriteIdentity,
    lookup: bool,
    now: Timestamp,
) -> Result<WriteDecision, RequestError> {
    let RangeSnapshot { snapshot, metadata, .. } = view;
    if fails_span_check(metadata, operation, identity) {
        // Refusing is safe even if an earlier attempt was applied: `Writer::refuse` searches for such an attempt before
        // it refuses a retry.
        return Err(RequestError::ConditionFailed { current: None });
    }
    let mut decision = WriteDecision::Propose;
    if lookup {
        let earlier = find_earlier(&**snapshot, &metadata.tombstones, operation, identity)?;
        decision = earlier.unwrap_or(decision);
        if let WriteDecision::AlreadyApplied(_) = decision {
            return Ok(decision);
        }
        identity.check_searched(operation.scope().safe_point(&metadata.safe_points))?;
    }
    let is_fenced_off = is_fenced(metadata, identity.request_id);
    if is_fenced_off && !operation.reads_value() {
        return Err(RequestError::Fenced);
    }
    check_intents(&**snapshot, &metadata.tombstones, operation)?;
    if operation.reads_value() {
        // The condition is checked before the fence. When a retry fails its condition, `refuse` writes a fence for the
        // request. If that response is lost, the next retry should get `ConditionFailed` again, and not `Fenced`.
        let (key, _) = operation.first_key_and_size();
        match check_value(&**snapshot, &metadata.tombstones, &key, operation, now) {
            Ok(found) => decision = found,
            Err(ConditionError::TimeNeeded) => return Ok(WriteDecision::TimeNeeded),
            Err(ConditionError::Failed { current }) => {
                let current = current.map(|value| (value.bytes, value.version));
                return Err(RequestError::ConditionFailed { current });
            }
            Err(ConditionError::Mvcc(error)) => return Err(error.into()),
        }
    }
    if is_fenced_off { Err(RequestError::Fenced) } else { Ok(decision) }
}

/// Checks the condition of a write, and reads the value that it renews.
fn check_value(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    operation: &WriteOperation,
    now: Timestamp,
) -> Result<WriteDecision, ConditionError> {
    let expires = check_condition(snapshot, tombstones, key, operation.condition(), now)?;
    if let WriteOperation::Put { value: None, .. } = operation {
        let current = current_value(snapshot, tombstones, key, now)?;
        let current = current.ok_or(ConditionError::Failed { current: None })?;
        return Ok(WriteDecision::Renew { value: current.bytes, expiry: current.expiry });
    }
    Ok(expires.map_or(WriteDecision::Propose, WriteDecision::ProposeBefore))
}

/// Finds what an earlier attempt has written. Fails if another write has used its id.
fn find_earlier(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    operation: &WriteOperation,
    identity: &WriteIdentity,
) -> Result<Option<WriteDecision>, RequestError> {
    let (request_id, above, policy) =
        (identity.request_id, identity.search_floor(), identity.policy);
    let (key, expected) = match operation {
        WriteOperation::Put { key, value, ttl_ms, .. } => {
            let ttl_ms = policy.has_own_ttl.then_some(*ttl_ms);
            (key, ExpectedWrite::Put { value: value.as_deref(), ttl_ms })
        }
        WriteOperation::Delete { key, .. } => (key, ExpectedWrite::Delete),
        WriteOperation::DeleteRange { span } => {
            let found = find_delete_range(tombstones, span, request_id, above);
            return Ok(found.map(|DeleteRangeProgress { version, resume }| match resume {
                Some(start) => WriteDecision::ProposeRest(Span { start, end: span.end.clone() }),
                None => WriteDecision::AlreadyApplied(version),
            }));
        }
    };
    let Some(version) = find_request(snapshot, key, request_id, above)? else { return Ok(None) };
    // A chained put stores another value than it has received.
    if policy.chain_base.is_none() && is_other_write(snapshot, key, version, expected)? {
        return Err(RequestError::RequestIdReused);
    }
    Ok(Some(WriteDecision::AlreadyApplied(version)))
}

/// Fails with `KeyLocked` if a key of the write has an intent. Intents of every kind block a write outside of
/// transactions.
fn check_intents(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    operation: &WriteOperation,
) -> Result<(), RequestError> {
    let span = match operation {
        WriteOperation::Put { key, .. } | WriteOperation::Delete { key, .. } => {
            return check_intent(snapshot, tombstones, key);
        }
        WriteOperation::DeleteRange { span } => span,
    };
    let found = intents_below(snapshot, span, Timestamp::MAX, 1)?.intents.pop();
    let over = || tombstones.intents_over(span).next().map(|it| (span.start.clone(), it.clone()));
    match found.or_else(over) {
        Some((key, lock)) => Err(RequestError::KeyLocked { key: key.into(), lock: Box::new(lock) }),
        None => Ok(()),
    }
}

/// As [`check_intents`], for one key.
pub(super) fn check_intent(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &Bytes,
) -> Result<(), RequestError> {
    match load_intent(snapshot, key)?.or_else(|| tombstones.intent_over(key).cloned()) {
        Some(lock) => Err(RequestError::KeyLocked { key: key.clone(), lock: Box::new(lock) }),
        None => Ok(()),
    }
}

/// The state of a request in this range.
enum CommitStatus {
    Committed(Timestamp),
    Fenced,
    /// The fence of this id names another key, so a split could take it away from this one.
    FencedForOtherKey,
    Undecided {
        expired: Vec<RequestId>,
    },
}

/// Finds out whether a request is committed, fenced off or still undecided. Blocks on the engine.
fn evaluate_status(
    view: &RangeSnapshot,
    range_id: RangeId,
    key: &[u8],
    identity: WriteIdentity,
    now: Timestamp,
    names_key: bool,
) -> Result<CommitStatus, RequestError> {
    let (request_id, above) = (identity.request_id, identity.search_floor());
    let RangeSnapshot { snapshot, metadata, .. } = view;
    let deleted = || find_delete_range(&metadata.tombstones, &Span::of_key(key), request_id, above);
    let written = find_request(&**snapshot, key, request_id, above)?;
    if let Some(version) = written.or_else(|| Some(deleted()?.version)) {
        return Ok(CommitStatus::Committed(version));
    }
    if let Some(lock) = metadata.tombstones.intent_over(key) {
        // The request may be a deletion over several ranges that is committed and not yet resolved here.
        let key = Bytes::copy_from_slice(key);
        return Err(RequestError::KeyLocked { key, lock: Box::new(lock.clone()) });
    }
    identity.check_searched(metadata.safe_points.highest(|span| span.contains(key)))?;
    if is_fenced(metadata, request_id) {
        let stored = fence::Fence::load(&**snapshot, range_id, request_id)?;
        let follows = stored.is_some_and(|it| it.follows(key));
        return Ok(if follows { CommitStatus::Fenced } else { CommitStatus::FencedForOtherKey });
    }
    Ok(CommitStatus::Undecided { expired: make_room(&metadata.fences, now, names_key)? })
}

/// The expired fences that are removed with a new one. Fails if there are none and the range may have no further fence.
/// A merge or other ranges can leave a range far beyond its limit, where a fence may still replace expired ones.
fn make_room(
    fences: &FenceSet,
    now: Timestamp,
    names_key: bool,
) -> Result<Vec<RequestId>, RequestError> {
    let expired: Vec<_> = fences.expired(now).take(FENCES_REMOVED_MAX).collect();
    let has_room = fences.has_room() && (names_key || fences.len() < FENCES_WITHOUT_KEY_MAX);
    if has_room || !expired.is_empty() {
        return Ok(expired);
    }
    Err(RequestError::Overloaded("the range has too many fences of recent requests"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_mvcc::NodeBudget;

    #[test]
    fn a_full_range_still_replaces_its_expired_fences() {
        let (mut fences, at) = (FenceSet::default(), Timestamp::new(1, 0));
        (0..FENCES_WITHOUT_KEY_MAX as u128 + 100).for_each(|id| fences.insert(RequestId(id), at));
        fences.track(NodeBudget::new(64 << 20).share());
        assert!(make_room(&fences, at, true).is_ok() && make_room(&fences, at, false).is_err());
        fences.track(NodeBudget::new(1 << 20).share());
        assert!(make_room(&fences, at, true).is_err());
        let removed = make_room(&fences, Timestamp::new(3_600_000, 0), false);
        assert_eq!(removed.unwrap().len(), FENCES_REMOVED_MAX);
    }
}
