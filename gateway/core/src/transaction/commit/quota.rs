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
    /// The sorted indexes of the writes that free bytes in them.
    shrinking: Vec<usize>,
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

    /// Makes the plan name `quota`, and conflict with changes of what `growth` has counted.
    fn add_balanced(&mut self, quota: Bytes, snapshot: Timestamp, growth: Growth) {
        self.snapshot = snapshot;
        for at in growth.measured_increments {
            Arc::make_mut(&mut self.writes)[at].cover_read();
        }
        if !growth.scanned.is_empty() {
            let mut reads = self.reads.as_deref().cloned().unwrap_or_default();
            reads.spans.extend(growth.scanned);
            self.reads = Some(Arc::new(reads.sorted().with_merged_spans()));
        }
        let balance = Arc::make_mut(self.balance.get_or_insert_default());
        balance.quotas.push(quota);
        balance.shrinking.extend(growth.shrinking);
        balance.shrinking.sort_unstable();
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

    fn spans_to_delete(&self) -> &[Span<Bytes>] {
        self.plan.deletion.as_ref().map(|deletion| deletion.spans.as_slice()).unwrap_or_default()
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
        for Span { start, end } in self.spans_to_delete() {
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

    /// Places the intents of an async commit. Those that free bytes of a quota are placed and checked first, because the
    /// last intent commits the transaction.
    pub(super) async fn prewrite_shrinking_first(
        &self,
        secondaries: &transaction_step::Keys,
        window: &mut CommitWindow,
    ) -> Result<(), Failure> {
        let mut rest = self.all_writes();
        if let Some(balance) = &self.plan.balance {
            let shrinking = balance.shrinking.clone();
            Box::pin(self.prewrite(shrinking, Some(secondaries), window)).await?;
            Box::pin(self.check_shrinking(balance)).await?;
            rest.retain(|at| balance.shrinking.binary_search(at).is_err());
        }
        self.prewrite(rest, Some(secondaries), window).await
    }

    /// Checks that the values which count as freed are unchanged since the snapshot. Their keys must have their intents.
    /// The prewrite does not check a key whose intent an earlier run has placed, and that run may have had no snapshot.
    pub(super) async fn check_shrinking(&self, balance: &Balance) -> Result<(), Failure> {
        let Self { dispatcher, plan, budget } = self;
        let keys = balance.shrinking.iter().map(|at| plan.writes[*at].key.clone()).collect();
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

    #[test]
    fn an_increment_gets_no_conflicts_if_a_deletion_frees_enough() {
        let decrement = (WriteOp::Increment { delta: -1, is_checked: false }, Some("7"));
        let deleting = |value| measure(vec![(WriteOp::Delete, Some(value)), decrement.clone()]);
        let (large, small) = (deleting("a value that is longer than any sum"), deleting("v"));
        assert!(large.bytes <= 0 && large.shrinking == [0] && large.measured_increments.is_empty());
        assert!(small.bytes <= 0 && small.shrinking == [0] && small.measured_increments == [1]);
    }
}
