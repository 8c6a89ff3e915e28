//! Commits a transaction that a full quota has refused, if it frees as many bytes there as it adds
//! (`docs/internals/caching.md#commits-that-do-not-grow-a-quota`).
//!
//! A node sees only its part of a commit, so the gateway measures all of it at the snapshot. If the quota does not grow,
//! the commit is **balanced** there, and runs again with steps that name the quota.
//!
//! Invariants: a balanced commit succeeds only if the values that it has counted as freed are unchanged since the
//! snapshot, so no byte is counted by two commits; every run uses the protocol of the first, whose intents may exist.

use super::Committer;
use super::plan::{CommitPlan, Copies};
use super::resolution::CommitState;
use crate::dispatch::ReadOptions;
use crate::errors::Failure;
use crate::reads::{PageDeadline, RangeQuery, RangeReader, batch_get};
use crate::transaction::commit_window::CommitWindow;
use crate::transaction::read_set::ReadSet;
use crate::transaction::write::{Write, WriteOp};
use bytes::Bytes;
use rangedb_proto::internal::v1::{NodeValue, transaction_step};
use rangedb_types::key::next_key;
use rangedb_types::limits::PAGE_BYTES_MAX;
use rangedb_types::{FeatureLevel, Span, Timestamp};
use std::sync::Arc;

/// Maximum number of stored values that are read together.
const MEASURED_KEYS_MAX: usize = 256;
/// The length of the longest value of a counter.
const COUNTER_BYTES_MAX: usize = "-9223372036854775808".len();

/// The quotas that a commit does not grow.
#[derive(Clone, Default)]
pub(super) struct Balance {
    /// Their prefixes.
    quotas: Vec<Bytes>,
    /// The first run had no snapshot.
    was_blind: bool,
    /// The sorted indexes of the writes that free bytes in them, and that the first run has not checked for conflicts.
    unchecked: Vec<usize>,
}

/// The measurement of a commit in one quota.
#[derive(Default)]
struct Growth {
    /// An upper bound of the added bytes less the freed ones. Every stored value that is read lowers it.
    bytes: i64,
    /// The indexes of the writes that free bytes.
    shrinking: Vec<usize>,
    /// The indexes of the increments that count with their real sums.
    measured_increments: Vec<usize>,
    /// The parts of deleted spans whose keys count as freed.
    scanned: Vec<Span<Bytes>>,
}

impl CommitPlan {
    /// The prefixes of the quotas whose nodes must admit the writes.
    pub(super) fn balanced_quotas(&self) -> Vec<Bytes> {
        self.balance.as_ref().map(|balance| balance.quotas.clone()).unwrap_or_default()
    }

    /// The indexes of the writes that free bytes of a quota, and whose intents may have been placed without a check.
    fn unchecked_writes(&self) -> &[usize] {
        self.balance.as_ref().map(|balance| balance.unchecked.as_slice()).unwrap_or_default()
    }

    /// Makes the plan name `quota`, and conflict with changes of what `growth` has counted.
    fn add_balanced(&mut self, quota: Bytes, snapshot: Timestamp, growth: Growth) {
        let balance = Arc::make_mut(self.balance.get_or_insert_default());
        balance.quotas.push(quota);
        balance.was_blind |= self.snapshot.is_zero();
        for at in growth.shrinking {
            let write_op = &self.writes[at].write_op;
            if balance.was_blind || matches!(write_op, WriteOp::Increment { is_checked: false, .. })
            {
                balance.unchecked.push(at);
            }
        }
        balance.unchecked.sort_unstable();
        self.snapshot = snapshot;
        for at in growth.measured_increments {
            Arc::make_mut(&mut self.writes)[at].cover_read();
        }
        if !growth.scanned.is_empty() {
            let mut reads = self.reads.as_deref().cloned().unwrap_or_default();
            reads.spans.extend(growth.scanned);
            self.reads = Some(Arc::new(reads.sorted().with_merged_spans()));
        }
    }
}

impl Committer {
    /// The result of a commit whose first run has ended with `failure`. It runs again for each full quota that it does
    /// not grow.
    pub(super) async fn recover(
        &self,
        mut failure: Failure,
        state: &mut CommitState,
    ) -> Result<Timestamp, Failure> {
        let mut committer = self.clone();
        while let Some((quota, snapshot)) = committer.quota_to_measure(&failure) {
            let growth = match committer.measure(&quota, snapshot).await {
                Ok(growth) if growth.bytes <= 0 => growth,
                Ok(_) => break,
                Err(error) => {
                    tracing::debug!(%error, id = %self.plan.id, "could not measure a commit");
                    break;
                }
            };
            committer.plan.add_balanced(quota, snapshot, growth);
            failure = match committer.run(state).await {
                Ok(version) => return Ok(version),
                Err(failure) => failure,
            };
            if self.plan.locks.is_none() {
                // The intents of both runs together may be complete, and a copy of the Commit may have fewer checks.
                // So only the primary can tell the outcome, as for a Commit that the client has repeated.
                (committer.plan.copies, *state) = (Copies::OfClient, CommitState::Undecided);
            }
        }
        committer.settle(failure, state).await
    }

    /// The quota that has refused the commit, and the version at which to measure it. `None` if it cannot be balanced.
    fn quota_to_measure(&self, failure: &Failure) -> Option<(Bytes, Timestamp)> {
        let Failure::KeyspaceFull { quota, .. } = failure else { return None };
        let plan = &self.plan;
        // Locks that were taken without a snapshot have checked no version, and neither do the writes of links.
        let can_conflict =
            plan.hooks.is_none() && (plan.locks.is_none() || !plan.snapshot.is_zero());
        let is_new = !quota.is_empty() && !plan.balanced_quotas().contains(quota);
        let snapshot = if plan.snapshot.is_zero() { plan.id.start_ts } else { plan.snapshot };
        (can_conflict && is_new && self.dispatcher.levels.is_active(FeatureLevel::SIXTH))
            .then(|| (quota.clone(), snapshot))
    }

    /// Reads stored values until they make up for the writes in `quota`. So the work depends on the size of the commit,
    /// and not on how much it deletes.
    async fn measure(&self, quota: &[u8], snapshot: Timestamp) -> Result<Growth, Failure> {
        let writes = &self.plan.writes;
        let changes = |at: &usize| {
            writes[*at].key.starts_with(quota) && writes[*at].write_op != WriteOp::Check
        };
        let (increments, others): (Vec<usize>, Vec<usize>) =
            (0..writes.len()).filter(changes).partition(|at| writes[*at].is_increment());
        let bytes = increments.iter().chain(&others).map(|at| new_bytes(&writes[*at], None)).sum();
        let mut growth = Growth { bytes, ..Growth::default() };
        self.measure_writes(&others, snapshot, &mut growth).await?;
        self.measure_deleted_spans(quota, snapshot, &mut growth).await?;
        // Increments come last, because one that is measured conflicts with other increments of its key.
        self.measure_writes(&increments, snapshot, &mut growth).await?;
        Ok(growth)
    }

    async fn measure_writes(
        &self,
        mut indexes: &[usize],
        version: Timestamp,
        growth: &mut Growth,
    ) -> Result<(), Failure> {
        let (writes, mut keys_max) = (&self.plan.writes, MEASURED_KEYS_MAX);
        while growth.bytes > 0 && !indexes.is_empty() {
            let (part, rest) = indexes.split_at(indexes.len().min(keys_max));
            let keys: Vec<Bytes> = part.iter().map(|at| writes[*at].key.clone()).collect();
            let options = ReadOptions { version, ..ReadOptions::default() };
            let read = batch_get(&self.dispatcher, &keys, options, self.budget.waits_end, true);
            let (values, _memory) = match read.await {
                Err(Failure::TooLarge { .. }) if part.len() > 1 => {
                    keys_max = part.len() / 2;
                    continue;
                }
                read => read?,
            };
            for (at, stored) in part.iter().zip(&values) {
                growth.count(*at, &writes[*at], stored);
            }
            indexes = rest;
        }
        Ok(())
    }

    async fn measure_deleted_spans(
        &self,
        quota: &[u8],
        version: Timestamp,
        growth: &mut Growth,
    ) -> Result<(), Failure> {
        let Self { dispatcher, plan, budget } = self;
        for Span { start, end } in plan.deleted_spans() {
            let deleted = Span { start: start.to_vec(), end: end.to_vec() };
            let Some(span) = deleted.intersect(&Span::of_prefix(quota)) else { continue };
            let (start, mut last) = (Bytes::from(span.start.clone()), None);
            let query = RangeQuery::of_span(span.into(), PAGE_BYTES_MAX as u64);
            let options = ReadOptions { version, ..ReadOptions::default() };
            let until = PageDeadline::Until(budget.waits_end);
            let mut reader = RangeReader::new(Arc::clone(dispatcher), query, options, until);
            while growth.bytes > 0 {
                let Some((page, _memory)) = reader.next_page().await? else { break };
                for entry in page.entries {
                    // A written key is counted with its write.
                    let at = plan.writes.binary_search_by(|it| it.key.cmp(&entry.key));
                    let is_written = at.is_ok_and(|at| plan.writes[at].write_op != WriteOp::Check);
                    if growth.bytes > 0 && !is_written {
                        growth.bytes -= (entry.key.len() + entry.value.len()) as i64;
                        last = Some(entry.key);
                    }
                }
            }
            growth.scanned.extend(last.map(|last| Span { start, end: next_key(&last).into() }));
        }
        Ok(())
    }

    /// Makes sure that the freed values are unchanged since the snapshot, where the first run has not. A prewrite does
    /// not check a key that already has its intent, so these keys get their intents, and are then checked like reads.
    ///
    /// An async commit, which has `secondaries`, does this first, because its last intent commits it. It then prewrites
    /// all keys as usual, so that expiring values are still written last. Two phases do this after their prewrites.
    pub(super) async fn check_freed_values(
        &self,
        secondaries: Option<&transaction_step::Keys>,
    ) -> Result<(), Failure> {
        let Self { dispatcher, plan, budget } = self;
        let unchecked = plan.unchecked_writes();
        if unchecked.is_empty() {
            return Ok(());
        }
        if secondaries.is_some() {
            self.prewrite(unchecked.to_vec(), secondaries, &mut CommitWindow::default()).await?;
        }
        let keys = unchecked.iter().map(|at| plan.writes[*at].key.clone()).collect();
        let now = dispatcher.timestamp(budget.deadline).await?;
        let step = transaction_step::CheckReads {
            id: Some(plan.id.into()),
            snapshot_version: plan.snapshot.0,
            commit_version: now.0,
            waits_for_older: self.waits_for_older(),
            ..Default::default()
        };
        let reads = ReadSet { keys, spans: Vec::new() };
        reads.check(dispatcher, &step, *budget).await
    }
}

impl Growth {
    /// Counts the value that the write at index `at` replaces, unless enough is freed already.
    fn count(&mut self, at: usize, write: &Write, stored: &NodeValue) {
        if self.bytes <= 0 {
            return;
        }
        let old = if stored.found { (write.key.len() + stored.value.len()) as i64 } else { 0 };
        let new = new_bytes(write, Some(stored));
        self.bytes += new - new_bytes(write, None) - old;
        if new < old {
            self.shrinking.push(at);
        }
        if write.is_increment() {
            self.measured_increments.push(at);
        }
    }
}

/// The bytes of a key and its value after a write. Without the `stored` value, an increment has the longest sum.
fn new_bytes(write: &Write, stored: Option<&NodeValue>) -> i64 {
    let value_bytes = match &write.write_op {
        WriteOp::Delete | WriteOp::Check => return 0,
        WriteOp::Put(value) => value.len(),
        WriteOp::Increment { delta, .. } => stored.map_or(COUNTER_BYTES_MAX, |stored| {
            // An absent counter begins at zero. The node refuses the increment of any other value that is no number.
            let number = str::from_utf8(&stored.value).ok().and_then(|it| it.parse::<i64>().ok());
            number.unwrap_or(0).saturating_add(*delta).to_string().len()
        }),
    };
    (write.key.len() + value_bytes) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures writes of the key `k`, each with the value that it replaces.
    fn measure(writes: Vec<(WriteOp, Option<&'static str>)>) -> Growth {
        let measured = |(write_op, stored): (WriteOp, Option<&'static str>)| {
            let (found, value) = (stored.is_some(), Bytes::from(stored.unwrap_or_default()));
            let write = Write { key: "k".into(), write_op, ttl_ms: 0 };
            (write, NodeValue { found, value, ..NodeValue::default() })
        };
        let writes: Vec<_> = writes.into_iter().map(measured).collect();
        let bytes = writes.iter().map(|(write, _)| new_bytes(write, None)).sum();
        let mut growth = Growth { bytes, ..Growth::default() };
        for (at, (write, stored)) in writes.iter().enumerate() {
            growth.count(at, write, stored);
        }
        growth
    }

    #[test]
    fn a_commit_grows_by_its_new_keys_and_values_less_the_stored_ones() {
        let put = |value: &'static str| WriteOp::Put(value.into());
        let add = |delta| WriteOp::Increment { delta, is_checked: false };
        let cases = [
            (vec![(put("abc"), None)], 4),
            (vec![(put("abc"), Some("xyz"))], 0),
            (vec![(put("abc"), None), (WriteOp::Delete, Some("xyz"))], 0),
            (vec![(put("abc"), None), (WriteOp::Delete, None)], 4),
            (vec![(add(-1), Some("10"))], -1),
            (vec![(add(1), Some("9"))], 1),
            (vec![(add(-1), None)], 3),
        ];
        for (writes, bytes) in cases {
            assert_eq!(measure(writes.clone()).bytes, bytes, "{writes:?}");
        }
    }

    /// An intent that is placed ahead of the others could let an async commit complete after an expiry.
    #[test]
    fn only_writes_that_the_first_run_has_not_checked_are_placed_ahead() {
        let write = |key: &'static str, write_op| Write { key: key.into(), write_op, ttl_ms: 0 };
        let writes = Arc::new(vec![
            write("a/1", WriteOp::Delete),
            write("a/2", WriteOp::Increment { delta: -1, is_checked: false }),
            write("b/1", WriteOp::Delete),
        ]);
        let unchecked = |snapshot| {
            let id = Timestamp(7);
            let mut plan = CommitPlan { snapshot, ..CommitPlan::blind(id, Arc::clone(&writes)) };
            plan.add_balanced("b/".into(), id, Growth { shrinking: vec![2], ..Growth::default() });
            let (shrinking, measured_increments) = (vec![0, 1], vec![1]);
            let growth = Growth { shrinking, measured_increments, ..Growth::default() };
            plan.add_balanced("a/".into(), id, growth);
            plan.unchecked_writes().to_vec()
        };
        assert_eq!(unchecked(Timestamp::ZERO), [0, 1, 2]);
        assert_eq!(unchecked(Timestamp(7)), [1]);
    }

    #[test]
    fn an_increment_gets_no_conflicts_if_a_deletion_frees_enough() {
        let decrement = (WriteOp::Increment { delta: -1, is_checked: false }, Some("7"));
        let deleting = |value| measure(vec![(WriteOp::Delete, Some(value)), decrement.clone()]);
        let (large, small) = (deleting("a value that is longer than any sum"), deleting("v"));
        assert!(large.bytes <= 0 && large.shrinking == [0] && large.measured_increments.is_empty());
        assert!(small.bytes <= 0 && small.shrinking == [0] && small.measured_increments == [1]);
    }
}
