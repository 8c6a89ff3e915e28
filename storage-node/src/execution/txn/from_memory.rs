//! Evaluates the most frequent steps without reading the engine.
//!
//! Decides when the leader's memory (`IntentTable`, `RecentTransactions`, the version cache) is enough for a step, and
//! keeps `RecentTransactions` up to date. Invariant: an evaluation from memory equals that on a snapshot, and leads to
//! a proposal. Refusals and repetitions are left to the snapshot.

use super::evaluate::Evaluation;
use super::step::{StepResult, TransactionStep};
use crate::execution::latch::Scope;
use crate::execution::read::{RangeSnapshot, Reader};
use crate::execution::target::Target;
use bytes::Bytes;
use rangedb_engine::Family;
use rangedb_mvcc::Mutation;
use rangedb_mvcc::record::{LockRecord, WriteRecord};
use rangedb_mvcc::txn::{
    CheckedReads, Transaction, WriteOp, commit_intent, intents_below, is_untouched_in_cache,
    mark_cached, prepare_checked_write,
};
use rangedb_types::{Span, Timestamp};
use tokio::time::Instant;

/// Maximum number of intents that are loaded into the intent table. Steps in a range with more read the engine.
const LOADED_INTENTS_MAX: usize = 32_768;
/// Maximum number of keys that a step looks up in the version cache. More would delay other tasks of the async thread.
const CACHED_KEYS_MAX: usize = 256;

impl TransactionStep {
    /// True for a one-phase commit that depends on no value. Its evaluation from memory needs only a shared latch.
    pub(super) fn is_blind_commit(&self) -> bool {
        matches!(self, Self::OnePhaseCommit { transaction, reads, .. }
            if transaction.snapshot_ts.is_zero() && reads.is_empty())
            && !self.has_increments()
    }

    /// Evaluates the step without reading the engine; `None` if a snapshot is needed. The caller holds the latch over
    /// `scope`.
    pub(super) fn evaluate_from_memory(
        &self,
        reader: &Reader,
        target: &Target,
        scope: &Scope,
    ) -> Option<Evaluation> {
        let recent = &target.state().recent_transactions;
        match self {
            _ if self.has_increments() => None,
            // A two-way link decides conflicts by the origins of the stored versions, which are only in the engine.
            Self::OnePhaseCommit { transaction, .. } | Self::Prewrite { transaction, .. }
                if transaction.two_way().is_some() =>
            {
                None
            }
            Self::OnePhaseCommit { transaction, writes, .. } if self.is_blind_commit() => {
                // Two attempts of one commit may share the latch. `add` returns true for only one of them, and the
                // other is evaluated on a snapshot.
                let is_first = is_unobstructed(target, transaction, scope)
                    && recent.add(target.leadership, transaction.id.start_ts);
                is_first.then(|| new_writes(writes))
            }
            Self::Prewrite { transaction, writes, commit_before: None, .. }
                if transaction.snapshot_ts.is_zero() =>
            {
                let is_first = is_unobstructed(target, transaction, scope)
                    && recent.is_new(target.leadership, transaction.id.start_ts);
                is_first.then(|| new_writes(writes))
            }
            Self::OnePhaseCommit { transaction, writes, .. }
            | Self::Prewrite { transaction, writes, commit_before: None, .. }
                if self.reads().is_none() =>
            {
                // A step on a snapshot loads the intent table, without which no read waits for the new intents.
                let is_ready = matches!(self, Self::OnePhaseCommit { .. })
                    || target.state().intents.is_free(target.leadership, scope);
                (is_ready && are_unchanged(reader, target, transaction, writes, scope))
                    .then(|| new_writes(writes))
            }
            Self::Commit { id, commit_ts, keys, unresolved } => {
                let is_own = |lock: &LockRecord| {
                    lock.id().matches(*id) && (unresolved.is_none() || lock.primary == keys[0])
                };
                let mutations =
                    commit_intents(target, is_own, keys, *commit_ts, unresolved.as_deref())?;
                let result = StepResult::Committed(*commit_ts);
                Some(Evaluation::Ready { mutations, version: *commit_ts, result })
            }
            Self::ResolveKeys { final_outcome, keys } => {
                let version = final_outcome.commit_ts?;
                let is_own = |lock: &LockRecord| final_outcome.decides(lock);
                let mutations = commit_intents(target, is_own, keys, version, None)?;
                Some(Evaluation::Ready { mutations, version, result: StepResult::Done })
            }
            Self::MarkResolved { id, primary, commit_ts } => {
                let mutations = vec![mark_cached(&*reader.engine, *id, primary, *commit_ts)?];
                let result = StepResult::Done;
                Some(Evaluation::Ready { mutations, version: Timestamp::ZERO, result })
            }
            _ => None,
        }
    }
}

/// True if the keys have no intents, and the transaction began above their safe point.
fn is_unobstructed(target: &Target, transaction: &Transaction, scope: &Scope) -> bool {
    let metadata = target.metadata_without_intents(scope);
    metadata.is_some_and(|it| transaction.id.start_ts > scope.safe_point(&it.safe_points))
}

/// True if the version cache rules out a write conflict: no key was written or deleted since the transaction began,
/// which was above the keys' safe point.
fn are_unchanged(
    reader: &Reader,
    target: &Target,
    transaction: &Transaction,
    writes: &[(Bytes, WriteOp)],
    scope: &Scope,
) -> bool {
    let generation = target.replica().metadata_generation();
    let Some(metadata) = target.state().metadata.get(generation) else { return false };
    let is_unchanged = |(key, _): &(Bytes, WriteOp)| {
        is_untouched_in_cache(&*reader.engine, &metadata.tombstones, transaction, key)
    };
    let start_ts = transaction.id.start_ts;
    // The safe point is read last: it is raised before any record below it is removed.
    writes.len() <= CACHED_KEYS_MAX
        && writes.iter().all(is_unchanged)
        && target.replica().metadata_generation() == generation
        && target.cached_metadata().is_some_and(|it| start_ts > scope.safe_point(&it.safe_points))
}

fn new_writes(writes: &[(Bytes, WriteOp)]) -> Evaluation {
    let writes = writes.iter().cloned().map(|(key, write_op)| prepare_checked_write(key, write_op));
    Evaluation::Writes { writes: writes.collect(), reads: CheckedReads::default(), resume: None }
}

/// The mutations that commit the keys; `None` unless the intent table shows that all are prewritten and may commit at
/// `commit_ts`. If the first key is the primary, `unresolved` gives the spans of the intents that are resolved later.
fn commit_intents(
    target: &Target,
    is_own: impl Fn(&LockRecord) -> bool,
    keys: &[Bytes],
    commit_ts: Timestamp,
    unresolved: Option<&[Span]>,
) -> Option<Vec<Mutation>> {
    let intents = target.state().intents.get_all(target.leadership, keys)?;
    let mut mutations = Vec::with_capacity(2 * keys.len());
    for (at, (key, lock)) in keys.iter().zip(&intents).enumerate() {
        if !is_own(lock) || lock.pessimistic || commit_ts < lock.min_commit_ts {
            return None;
        }
        mutations.extend(commit_intent(key, lock, commit_ts, unresolved.filter(|_| at == 0)));
    }
    Some(mutations)
}

/// Adds the transaction to `RecentTransactions` if these mutations give it a write record. Call this before they are
/// proposed.
pub(super) fn record_proposal(target: &Target, mutations: &[Mutation]) {
    let mut records = mutations.iter().filter(|mutation| mutation.family == Family::Write);
    // The first record is enough: all new write records of a step belong to one transaction, and the ids of replaced
    // records are already covered.
    if let Some(record) = records.find_map(|mutation| mutation.value.as_ref()) {
        let record = WriteRecord::decode(record).expect("the step has encoded it");
        target.state().recent_transactions.add(target.leadership, record.start_ts);
    }
}

impl Reader {
    /// Loads the range's intent table, if it is incomplete and a load is due. Errors are ignored here; the caller's own
    /// read of the engine reports them.
    pub async fn load_intents(&self, target: &Target, deadline: Instant) {
        let Some(load) = target.state().intents.begin_load(target.leadership) else { return };
        let loaded = target.clone();
        let read = move |view: &RangeSnapshot| {
            let page =
                intents_below(&*view.snapshot, loaded.span(), Timestamp::MAX, LOADED_INTENTS_MAX);
            let all = page.ok().filter(|page| page.resume.is_none());
            loaded.state().intents.finish_load(load, all.map(|page| page.intents));
        };
        if self.read_local(target, deadline, read).await.is_err() {
            target.state().intents.finish_load(load, None);
        }
    }
}
