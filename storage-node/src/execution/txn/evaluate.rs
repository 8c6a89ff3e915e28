//! Evaluates the steps of transactions on a snapshot, and decides what they propose.
//!
//! Maps each step to the functions of `rangedb_mvcc::txn`. The executor provides latches, timestamps and consensus.

use super::step::{AcquiredKey, ReadSet, StepResult, TransactionStep};
use crate::execution::error::RequestError;
use crate::execution::read::RangeSnapshot;
use bytes::Bytes;
use rangedb_mvcc::expiry::ExpiredVersion;
use rangedb_mvcc::txn::{
    AcquiredLock, ActionError, CheckedReads, PreparedWrite, PrimaryStatus, SpanDeletion,
    Transaction, WriteOp, acquire, check_primary, check_reads, check_secondaries, commit,
    load_intent, mark_resolved, prepare_checked_write, prepare_deletion, prepare_locks,
    prepare_write, renew, resolve, resolve_keys, roll_back, unlock, untouched_keys,
};
use rangedb_mvcc::{Mutation, ReadContext, Value, check_no_intents, expire};
use rangedb_types::limits::PAGE_BYTES_MAX;
use rangedb_types::{Span, Timestamp, TransactionId};

/// Maximum number of intents that one `PrewriteSpan` or `CommitSpan` step handles.
const PREWRITE_PAGE: usize = 256;
/// Maximum number of intents that one `Resolve` step handles.
const RESOLVE_PAGE: usize = 512;
/// The least time that a new pessimistic lock has left to live.
///
/// The gateway chooses the lifetime before a call waits for its locks, and renews it afterwards. Without this minimum,
/// a lock could have expired when it is placed, and the next waiter would roll it back before that renewal.
const NEW_LOCK_LIFETIME_MS_MIN: u64 = 2_000;

/// A step with at least this many writes checks its keys for conflicts in bulk, instead of one by one.
const CHECKED_TOGETHER_MIN: usize = 32;

/// Keys that one page of `CheckReads` scans.
pub(super) const CHECK_PAGE: usize = 50_000;

/// Maximum number of keys that a one-phase commit scans to check its reads. The limit is low because the commit holds
/// their latches meanwhile.
const ONE_PHASE_READS_MAX: usize = 10_000;

/// Whether an evaluated step is answered directly or needs a proposal.
pub(super) enum StepDecision {
    /// Nothing is proposed. The answer is only correct if the evaluated state was confirmed to be the latest: a leader
    /// that was replaced without noticing it sees old intents and misses new ones.
    Answer(Result<StepResult, RequestError>),
    /// The mutations are proposed, and `result` is the answer once they are applied. Applying them confirms the
    /// evaluated state.
    Propose { mutations: Vec<Mutation>, version: Timestamp, result: StepResult },
}

/// The result of evaluating a step on a snapshot.
pub(super) enum Evaluation {
    /// Ready to be proposed. `version` is the timestamp of the versions that are written, or zero.
    Ready {
        mutations: Vec<Mutation>,
        version: Timestamp,
        result: StepResult,
    },
    /// Writes that need a timestamp, and the reads that they depend on.
    Writes {
        writes: Vec<PreparedWrite>,
        reads: CheckedReads,
        /// If the writes are one page of a span: where the next page begins.
        resume: Option<Bytes>,
    },
    Locks(Vec<AcquiredLock>),
    /// The deletion of a span, which needs a timestamp.
    Deletion(SpanDeletion),
    /// Expired or evicted keys, whose removal needs a timestamp.
    Removals(Vec<Bytes>),
}

impl Evaluation {
    /// Whether [`TransactionStep::decide`] needs a timestamp that was fetched after the evaluation.
    pub(super) const fn needs_timestamp(&self) -> bool {
        match self {
            Self::Ready { .. } => false,
            Self::Removals(keys) => !keys.is_empty(),
            _ => true,
        }
    }
}

impl TransactionStep {
    /// Turns an evaluation into an answer or a proposal. `version` is the timestamp of the writes, if the evaluation
    /// needs one.
    pub(super) fn decide(
        &self,
        evaluation: Result<Evaluation, RequestError>,
        version: Timestamp,
    ) -> StepDecision {
        match evaluation.and_then(|it| self.with_timestamp(it, version)) {
            Err(error) => StepDecision::Answer(Err(error)),
            Ok((mutations, _, result)) if mutations.is_empty() => StepDecision::Answer(Ok(result)),
            Ok((mutations, version, result)) => {
                StepDecision::Propose { mutations, version, result }
            }
        }
    }

    /// Evaluates the step on a snapshot. Blocks on the engine.
    pub(super) fn evaluate(&self, view: &RangeSnapshot) -> Result<Evaluation, RequestError> {
        let is_too_old =
            || self.committed_id().is_some_and(|id| id.start_ts <= self.safe_point(view));
        self.evaluate_records(view).map_err(|error| match error {
            // An earlier attempt of this step may have committed, and its version may have been collected since.
            RequestError::WriteConflict { .. } | RequestError::Aborted if is_too_old() => {
                RequestError::TransactionTooOld
            }
            error => error,
        })
    }

    /// The highest safe point of the keys that this step writes.
    fn safe_point(&self, view: &RangeSnapshot) -> Timestamp {
        self.scope().map_or(Timestamp::ZERO, |scope| scope.safe_point(&view.metadata.safe_points))
    }

    /// Fails unless a primary without the transaction's version proves that the transaction has not committed. Below the
    /// safe point only its intent does. Even a rollback record may have been written after the version was collected.
    fn check_provable(
        &self,
        view: &RangeSnapshot,
        id: TransactionId,
        primary: &[u8],
    ) -> Result<(), RequestError> {
        let is_provable = id.start_ts > self.safe_point(view)
            || load_intent(&*view.snapshot, primary)?.is_some_and(|it| it.start_ts == id.start_ts);
        if is_provable { Ok(()) } else { Err(RequestError::RecordsCollected) }
    }

    /// The transaction that this step may commit.
    const fn committed_id(&self) -> Option<TransactionId> {
        match self {
            Self::Prewrite { transaction, .. }
            | Self::OnePhaseCommit { transaction, .. }
            | Self::PrewriteSpan { transaction, .. }
            | Self::CommitSpan { transaction, .. } => Some(transaction.id),
            Self::Commit { id, .. } => Some(*id),
            _ => None,
        }
    }

    // tidy: long because it is one list: an arm for every step.
    fn evaluate_records(&self, view: &RangeSnapshot) -> Result<Evaluation, RequestError> {
        let (snapshot, tombstones) = (&*view.snapshot, &view.metadata.tombstones);
        let ready =
            |mutations, version, result| Ok(Evaluation::Ready { mutations, version, result });
        match self {
            Self::Prewrite { transaction, writes, commit_before, .. } => {
                let mut writes = prepare_writes(view, transaction, writes, false)?;
                let expiry = writes.iter().filter_map(PreparedWrite::snapshot_expiry).min();
                if let Some(expiry) =
                    expiry.filter(|it| commit_before.is_none_or(|known| *it < known))
                {
                    return ready(Vec::new(), Timestamp::ZERO, StepResult::Expiring(expiry));
                }
                writes.iter_mut().for_each(|write| write.set_snapshot_expiry(*commit_before));
                Ok(Evaluation::Writes { writes, reads: CheckedReads::default(), resume: None })
            }
            Self::OnePhaseCommit { transaction, writes, reads } => {
                let writes = prepare_writes(view, transaction, writes, true)?;
                let reads = check_reads_unchanged(view, transaction, reads)?;
                Ok(Evaluation::Writes { writes, reads, resume: None })
            }
            Self::DeleteSpan { transaction, span, identity, has_writes } => {
                if view.metadata.fences.get(identity.request_id).is_some() {
                    return Err(RequestError::Fenced);
                }
                let (span, request) =
                    (span.clone(), (identity.request_id, identity.search_floor()));
                let deletion = prepare_deletion(snapshot, tombstones, transaction, span, request)?;
                // An earlier attempt may have deleted the span, and its tombstone may be collected. The error is not
                // `OutcomeUnknown`, because the gateway would retry that, and then report a failed prewrite.
                let safe_point = self.safe_point(view);
                let is_too_old = transaction.id.start_ts <= safe_point
                    || identity.check_searched(safe_point).is_err();
                if deletion.is_new() && is_too_old {
                    return Err(RequestError::TransactionTooOld);
                }
                Ok(Evaluation::Deletion(deletion.with_writes(*has_writes)))
            }
            Self::RemoveValues { values } => removable(view, values).map(Evaluation::Removals),
            Self::Resolutions(_) => unreachable!("each of them is evaluated by itself"),
            Self::MarkResolved { id, primary, commit_ts } => {
                let mutations = mark_resolved(snapshot, *id, primary, *commit_ts)?;
                ready(mutations, Timestamp::ZERO, StepResult::Done)
            }
            Self::Commit { id, commit_ts, keys, unresolved } => {
                let mut mutations = Vec::new();
                for (at, key) in keys.iter().enumerate() {
                    let unresolved = unresolved.as_deref().filter(|_| at == 0);
                    mutations.extend(commit(snapshot, *id, key, *commit_ts, unresolved)?);
                }
                ready(mutations, *commit_ts, StepResult::Committed(*commit_ts))
            }
            Self::Rollback { id, keys } => {
                let mut mutations = Vec::new();
                for key in keys {
                    mutations.extend(roll_back(snapshot, *id, key)?);
                    self.check_provable(view, *id, key)?;
                }
                ready(mutations, Timestamp::ZERO, StepResult::Done)
            }
            Self::CheckStatus { query, without_intent } => {
                let (status, mutations) = check_primary(snapshot, query)?;
                if *without_intent && !matches!(status, PrimaryStatus::Committed(_)) {
                    self.check_provable(view, query.id, &query.primary)?;
                }
                ready(mutations, Timestamp::ZERO, StepResult::PrimaryStatus(status))
            }
            Self::CheckSecondaries { id, keys, rollback_if_absent, .. } => {
                let (found, mutations) =
                    check_secondaries(snapshot, *id, keys, *rollback_if_absent)?;
                ready(mutations, Timestamp::ZERO, StepResult::SecondaryStatuses(found))
            }
            Self::Resolve { final_outcome, span } => {
                let page = resolve(snapshot, tombstones, final_outcome, span, RESOLVE_PAGE)?;
                let result = StepResult::Resolved(page.resume.map(Bytes::from));
                ready(page.mutations, final_outcome.commit_ts.unwrap_or_default(), result)
            }
            Self::ResolveKeys { final_outcome, keys } => {
                let mutations = resolve_keys(snapshot, final_outcome, keys)?;
                ready(mutations, final_outcome.commit_ts.unwrap_or_default(), StepResult::Done)
            }
            Self::Acquire { transaction, writes, value_bytes_max } => {
                let locks = writes.iter().cloned().map(|(key, write_op)| {
                    acquire(snapshot, tombstones, transaction, key, write_op, *value_bytes_max)
                });
                let locks: Vec<_> = locks.collect::<Result<_, _>>()?;
                if transaction.id.start_ts <= safe_point_of(view, writes) {
                    return Err(RequestError::TransactionTooOld);
                }
                Ok(Evaluation::Locks(locks))
            }
            Self::TryAcquire { transaction, writes, value_bytes_max, has_waiters } => {
                free_locks(view, transaction, writes, *value_bytes_max, has_waiters)
                    .map(Evaluation::Locks)
            }
            Self::Unlock { id, locks } => {
                let mut mutations = Vec::new();
                for (key, version) in locks {
                    mutations.extend(unlock(snapshot, *id, key, *version)?);
                }
                ready(mutations, Timestamp::ZERO, StepResult::Done)
            }
            Self::PrewriteSpan { transaction, span, writes } => {
                own_intents(view, transaction, span, writes)
            }
            Self::CommitSpan { transaction, span, parts, writes, reads } => {
                let evaluation = own_intents(view, transaction, span, writes)?;
                let Evaluation::Writes { mut writes, resume: None, .. } = evaluation else {
                    return Err(RequestError::TooManyKeys);
                };
                // A failed Acquire may have left an intent elsewhere, which is not latched.
                writes.retain(|write| parts.iter().any(|part| part.contains(write.key())));
                if writes.iter().all(|write| write.key() != transaction.primary) {
                    // The primary has no intent, so the transaction is already decided. `commit` is called only for its
                    // error, which reports the outcome. Without one, the transaction was aborted.
                    let _ended = commit(
                        snapshot,
                        transaction.id,
                        &transaction.primary,
                        Timestamp::ZERO,
                        None,
                    )?;
                    return Err(RequestError::Aborted);
                }
                check_not_prewritten(&writes)?;
                let reads = check_reads_unchanged(view, transaction, reads)?;
                Ok(Evaluation::Writes { writes, reads, resume: None })
            }
            Self::Renew { id, primary, lifetime_ms, advance } => {
                let mutations = renew(snapshot, *id, primary, *lifetime_ms, *advance)?;
                ready(mutations, Timestamp::ZERO, StepResult::Done)
            }
            Self::CheckReads { id, snapshot_ts, commit_ts, keys, spans } => {
                view.check_version(*snapshot_ts, keys, spans)?;
                let times = (*snapshot_ts, *commit_ts);
                let checked =
                    check_reads(snapshot, tombstones, *id, times, keys, spans, CHECK_PAGE)?;
                checked.check_expiry(*commit_ts)?;
                let resume = checked.resume.map(Bytes::from);
                ready(Vec::new(), Timestamp::ZERO, StepResult::Checked(resume))
            }
            Self::CheckIntents { span, .. } => {
                check_no_intents(snapshot, tombstones, span, ReadContext::LATEST)?;
                ready(Vec::new(), Timestamp::ZERO, StepResult::Done)
            }
        }
    }

    /// The mutations of an evaluation, their timestamp, and the result.
    fn with_timestamp(
        &self,
        evaluation: Evaluation,
        version: Timestamp,
    ) -> Result<(Vec<Mutation>, Timestamp, StepResult), RequestError> {
        debug_assert!(
            !evaluation.needs_timestamp() || !version.is_zero(),
            "a step that writes has fetched a timestamp"
        );
        let (mutations, result) = match (self, evaluation) {
            (_, Evaluation::Ready { mutations, version, result }) => {
                return Ok((mutations, version, result));
            }
            (step, Evaluation::Writes { writes, reads, resume }) => {
                // No value that the transaction has read may have expired by now, and the values must permit its increments.
                writes.iter().try_for_each(|write| write.check_expiry(version))?;
                reads.check_expiry(version)?;
                writes.iter().try_for_each(|write| write.check_increment(version))?;
                step.timestamp_writes(writes, resume, version)
            }
            (
                Self::Acquire { transaction, .. } | Self::TryAcquire { transaction, .. },
                Evaluation::Locks(locks),
            ) => {
                let is_alive = |value: &Value| value.expiry.is_none_or(|expiry| expiry > version);
                let found = |lock: &AcquiredLock| AcquiredKey {
                    value: lock.value.clone().filter(is_alive),
                    is_omitted: lock.is_omitted,
                    is_placed: lock.is_new(),
                };
                let keys = locks.iter().map(found).collect();
                let touched = locks.iter().map(|lock| lock.untouched_since(version));
                let untouched_since = touched.max().unwrap_or_default();
                let age_ms =
                    version.physical_ms().saturating_sub(transaction.id.start_ts.physical_ms());
                let lifetime_ms = transaction.lifetime_ms.max(age_ms + NEW_LOCK_LIFETIME_MS_MIN);
                let transaction = Transaction { lifetime_ms, ..transaction.clone() };
                let mut mutations = Vec::new();
                for lock in locks {
                    mutations.extend(lock.into_intent(&transaction, version));
                }
                (mutations, StepResult::Acquired { keys, version, untouched_since })
            }
            (Self::DeleteSpan { transaction, .. }, Evaluation::Deletion(deletion)) => {
                let (mutations, min_commit_ts) = deletion.into_intent(transaction, version);
                (mutations, StepResult::Prewritten(min_commit_ts))
            }
            (_, Evaluation::Removals(keys)) => {
                let removed = StepResult::Removed(keys.len());
                (keys.iter().map(|key| expire(key, version)).collect(), removed)
            }
            _ => unreachable!("the evaluation is one of this step"),
        };
        Ok((mutations, version, result))
    }

    /// The mutations of prepared writes at a timestamp.
    fn timestamp_writes(
        &self,
        writes: Vec<PreparedWrite>,
        resume: Option<Bytes>,
        version: Timestamp,
    ) -> (Vec<Mutation>, StepResult) {
        // A write of a link that loses against a local version is prepared as a `Check`, which changes no value. Links
        // send no checks themselves, so counting the checks gives the lost writes.
        let lost = self.link().map(|_| writes.iter().filter(|write| write.is_check()).count());
        let min_commit_ts = writes.iter().map(|write| write.min_commit_ts_at(version)).max();
        let mut mutations = Vec::new();
        let replicated = |version| lost.map(|lost| StepResult::Replicated { version, lost });
        let result = match self {
            Self::Prewrite { transaction, secondaries, .. } => {
                for write in writes {
                    let others =
                        secondaries.as_ref().filter(|_| write.key() == transaction.primary);
                    mutations.extend(write.into_intent(transaction, version, others.cloned()));
                }
                let version = min_commit_ts.unwrap_or(version);
                replicated(version).unwrap_or(StepResult::Prewritten(version))
            }
            Self::PrewriteSpan { transaction, .. } => {
                for write in writes {
                    mutations.extend(write.into_intent(transaction, version, None));
                }
                let min_commit_ts = min_commit_ts.unwrap_or_default();
                StepResult::SpanPrewritten { min_commit_ts, resume }
            }
            Self::OnePhaseCommit { transaction, .. } | Self::CommitSpan { transaction, .. } => {
                for write in writes {
                    mutations.extend(write.into_version(transaction, version));
                }
                replicated(version).unwrap_or(StepResult::Committed(version))
            }
            _ => unreachable!("only these steps prepare writes"),
        };
        (mutations, result)
    }
}

/// The locks of the first `writes` that need no wait, up to a page of values.
fn free_locks(
    view: &RangeSnapshot,
    transaction: &Transaction,
    writes: &[(Bytes, WriteOp)],
    value_bytes_max: usize,
    has_waiters: &[bool],
) -> Result<Vec<AcquiredLock>, RequestError> {
    let (snapshot, tombstones) = (&*view.snapshot, &view.metadata.tombstones);
    let (mut locks, mut bytes) = (Vec::new(), 0);
    for (at, (key, write_op)) in writes.iter().cloned().enumerate() {
        let lock = match acquire(snapshot, tombstones, transaction, key, write_op, value_bytes_max)
        {
            Err(ActionError::KeyLocked { .. }) => break,
            lock => lock?,
        };
        if bytes > PAGE_BYTES_MAX || (lock.is_new() && has_waiters.get(at) == Some(&true)) {
            break;
        }
        bytes += lock.value.as_ref().map_or(0, |it| it.bytes.len());
        locks.push(lock);
    }
    if transaction.id.start_ts <= safe_point_of(view, writes) {
        return Err(RequestError::TransactionTooOld);
    }
    Ok(locks)
}

/// One page of the transaction's own intents in a span, to be prewritten or committed with `writes`.
fn own_intents(
    view: &RangeSnapshot,
    transaction: &Transaction,
    span: &Span,
    writes: &[(Bytes, WriteOp)],
) -> Result<Evaluation, RequestError> {
    let page = match prepare_locks(&*view.snapshot, transaction, span, writes, PREWRITE_PAGE) {
        // The record that replaced the lock may have been collected.
        Err(ActionError::NotLocked { .. })
            if transaction.id.start_ts <= safe_point_of(view, writes) =>
        {
            return Err(RequestError::TransactionTooOld);
        }
        page => page?,
    };
    let (writes, resume) = (page.writes, page.resume.map(Bytes::from));
    Ok(Evaluation::Writes { writes, reads: CheckedReads::default(), resume })
}

/// Selects the keys that expiry or eviction may still remove: the version in `values` is still the key's newest one,
/// and the key has no intent.
fn removable(
    view: &RangeSnapshot,
    values: &[(Bytes, Timestamp)],
) -> Result<Vec<Bytes>, RequestError> {
    let snapshot = &*view.snapshot;
    let mut keys = Vec::with_capacity(values.len());
    for (key, version) in values {
        let expiry = Timestamp::ZERO;
        let value = ExpiredVersion { key: key.to_vec(), version: *version, expiry };
        let tombstones = &view.metadata.tombstones;
        let is_locked =
            load_intent(snapshot, key)?.is_some() || tombstones.intent_over(key).is_some();
        let is_deleted = tombstones.hides(key, *version, Timestamp::MAX);
        if !is_locked && !is_deleted && value.is_current(snapshot)? {
            keys.push(key.clone());
        }
    }
    Ok(keys)
}

/// The highest safe point of the written keys.
fn safe_point_of(view: &RangeSnapshot, writes: &[(Bytes, WriteOp)]) -> Timestamp {
    view.metadata.safe_points.highest(|span| writes.iter().any(|(key, _)| span.contains(key)))
}

/// Checks the writes and prepares them. An error that says that the transaction is committed or aborted takes
/// precedence over all others.
fn prepare_writes(
    view: &RangeSnapshot,
    transaction: &Transaction,
    writes: &[(Bytes, WriteOp)],
    is_one_phase: bool,
) -> Result<Vec<PreparedWrite>, RequestError> {
    let (mut prepared, mut conflict) = (Vec::with_capacity(writes.len()), None);
    let (tombstones, mut untouched) = (&view.metadata.tombstones, Vec::new());
    if writes.len() >= CHECKED_TOGETHER_MIN {
        let keys: Vec<_> = writes.iter().map(|(key, _)| &key[..]).collect();
        untouched = untouched_keys(&*view.snapshot, tombstones, transaction, &keys)?;
    }
    for (at, (key, write_op)) in writes.iter().enumerate() {
        if untouched.get(at) == Some(&true) && !write_op.is_increment() {
            prepared.push(prepare_checked_write(key.clone(), write_op.clone()));
            continue;
        }
        match prepare_write(&*view.snapshot, tombstones, transaction, key.clone(), write_op.clone())
        {
            Ok(write) => prepared.push(write),
            Err(decided @ (ActionError::Committed { .. } | ActionError::Aborted { .. })) => {
                return Err(decided.into());
            }
            Err(error) => drop(conflict.get_or_insert(error)),
        }
    }
    // Below the safe point, rollback records and committed versions may have been removed. So a conflict there does not
    // prove that the transaction has not committed.
    if transaction.id.start_ts <= safe_point_of(view, writes)
        && (conflict.is_some() || prepared.iter().any(PreparedWrite::is_new))
    {
        return Err(RequestError::TransactionTooOld);
    }
    if let Some(conflict) = conflict {
        return Err(conflict.into());
    }
    if is_one_phase {
        check_not_prewritten(&prepared)?;
    }
    Ok(prepared)
}

/// Checks that the transaction's reads have not changed and hold no prewritten intent of another transaction. The
/// caller holds their latches until the commit is applied.
fn check_reads_unchanged(
    view: &RangeSnapshot,
    transaction: &Transaction,
    reads: &ReadSet,
) -> Result<CheckedReads, RequestError> {
    if reads.is_empty() {
        return Ok(CheckedReads::default());
    }
    view.check_version(transaction.snapshot_ts, &reads.keys, &reads.spans)?;
    let (tombstones, times) =
        (&view.metadata.tombstones, (transaction.snapshot_ts, Timestamp::MAX));
    let ReadSet { keys, spans } = reads;
    let (id, limit) = (transaction.id, ONE_PHASE_READS_MAX);
    let checked = check_reads(&*view.snapshot, tombstones, id, times, keys, spans, limit)?;
    if checked.resume.is_some() { Err(RequestError::TooManyKeys) } else { Ok(checked) }
}

/// Refuses a one-phase commit of keys that the transaction has already prewritten. The transaction may be committed at
/// another timestamp, which only a status check of its primary can tell.
fn check_not_prewritten(writes: &[PreparedWrite]) -> Result<(), RequestError> {
    match writes.iter().find_map(|write| Some((write.key(), write.prewritten()?))) {
        Some((key, lock)) => {
            let key = Bytes::copy_from_slice(key);
            Err(RequestError::KeyLocked { key, lock: Box::new(lock.clone()) })
        }
        None => Ok(()),
    }
}
