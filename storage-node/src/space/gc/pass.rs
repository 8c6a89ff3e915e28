//! One garbage collection pass over one range. It reads the slices that are not known to be clean.

use super::{Abandoned, CleanSlices, metrics};
use crate::execution::latch::{Latch, Latches, Mode, Scope};
use crate::execution::state::ExecutionState;
use crate::execution::txn::mark_latch;
use crate::execution::write_path;
use rangedb_engine::{Engine, Family, Snapshot};
use rangedb_host::{Panicked, blocking, detached};
use rangedb_multiraft::store::{Leadership, ProposeError, ReplicaHandle};
use rangedb_mvcc::gc::{
    GarbagePage, GcLimits, find_garbage, obsolete_span, obsolete_tombstones, remaining_span,
};
use rangedb_mvcc::key::{decode_key, split_version};
use rangedb_mvcc::record::LockRecord;
use rangedb_mvcc::slices::Slicer;
use rangedb_mvcc::state::{GcCounts, GcState, RangeRecord as _};
use rangedb_mvcc::txn::{ActionError, scan_intents};
use rangedb_mvcc::{Mutation, MvccError, TombstoneSet};
use rangedb_proto::internal::v1 as wire;
use rangedb_types::{Span, Timestamp, invariant};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Limits of one page: versions that are read, and records that are removed.
const LIMITS: GcLimits = GcLimits { versions_max: 20_000, removals_max: 2_000 };
/// Maximum number of abandoned intents that one pass reports.
const INTENTS_MAX: usize = 1024;
/// Removals in one proposal.
const REMOVALS_PER_ENTRY: usize = 500;
/// How long a proposal waits for the marks of its primaries.
const MARKS_WAIT_MAX: Duration = Duration::from_secs(2);

/// Why a pass was aborted. The next round starts another one.
#[derive(Debug, thiserror::Error)]
pub(super) enum PassError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Mvcc(#[from] MvccError),
    #[error(transparent)]
    Intents(#[from] ActionError),
    #[error("writes from before the safe point are still in flight")]
    WritesInFlight,
    #[error(transparent)]
    Panicked(#[from] Panicked),
}

/// What a pass has removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Removed {
    /// Records of versions.
    pub versions: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
    /// No version and no intent is left.
    pub is_empty: bool,
}

/// The result of a complete pass.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PassResult {
    /// A later safe point will leave more to remove.
    pub(super) has_more_later: bool,
    /// The records that were read or lie in clean slices, and those that will become garbage without further writes.
    pub(super) visited: usize,
    pub(super) pending: usize,
    /// Later passes have work that these numbers do not show: range tombstones, safe points of spans, or primaries.
    pub(super) has_uncounted: bool,
    /// The oldest version above the safe point.
    pub(super) oldest_recent: Option<Timestamp>,
    pub(super) has_intents: bool,
}

pub(super) struct Pass<'a> {
    pub(super) engine: &'a Arc<dyn Engine>,
    pub(super) handle: &'a ReplicaHandle,
    pub(super) state: &'a ExecutionState,
    /// The leadership when the pass began. Proposals are refused once the bounds have changed.
    pub(super) leadership: Leadership,
    /// Versions below it are removed. It may be lower than the safe point that some keys have already.
    pub(super) safe_point: Timestamp,
    /// The spans whose newest discarded version is recorded. Disjoint, in key order.
    pub(super) tracked: &'a [Span],
    /// Transactions that began at or below it have ended.
    pub(super) ended_until: Timestamp,
    /// A recent timestamp, with which the lifetimes of intents are compared.
    pub(super) now: Timestamp,
    pub(super) abandoned: &'a Abandoned,
    pub(super) clean: &'a CleanSlices,
}

/// The range tombstones of a range, as a pass needs them.
struct FoundTombstones {
    /// The removals of those at or below the safe point, and the span around them.
    obsolete: Vec<Mutation>,
    hidden: Option<Span>,
    has_newer: bool,
}

impl Pass<'_> {
    pub(super) async fn run(&self) -> Result<PassResult, PassError> {
        let range = self.handle.descriptor();
        if range.epoch.version != self.leadership.epoch.version {
            return Err(ProposeError::EpochMismatch.into());
        }
        // Writes of one key may be applied in another order than their versions. If a newer version were removed while
        // an older one is in flight, the older one would become visible.
        if !self.state.timestamp_gate.close(self.leadership.term, self.safe_point) {
            return Err(PassError::WritesInFlight);
        }
        // Found before the garbage that they hide: the intent of a deletion may become a tombstone while the pages are
        // read, and the keys of earlier pages still need that one.
        let FoundTombstones { obsolete, hidden, has_newer } =
            self.find_tombstones(range.span.clone()).await?;
        let stored = self.load_safe_points().await?;
        let has_more_later = has_newer || stored.span_safe_points().any(|it| it > self.safe_point);
        let (unclean, visited) = self.clean.unclean_parts(&range.span, hidden.as_ref());
        let mut result = PassResult {
            has_more_later,
            has_uncounted: has_more_later,
            visited,
            ..PassResult::default()
        };
        let mut replicated = GcState::default();
        for slice in self.cut_into_slices(unclean).await? {
            self.collect_slice(&range.span, slice, &mut result, &mut replicated).await?;
        }
        let has_obsolete_spans = stored.span_safe_points().any(|it| it <= self.safe_point);
        let last = GarbagePage { removals: obsolete, ..GarbagePage::default() };
        if has_obsolete_spans || !last.removals.is_empty() {
            self.prepare_removal(&range.span, &last, &mut replicated).await?;
        }
        self.remove(&range.span, last.removals, 0).await?;
        result.has_intents = self.find_expired_intents().await?;
        result.has_more_later |= result.has_intents;
        metrics::PASSES.inc();
        Ok(result)
    }

    async fn cut_into_slices(&self, parts: Vec<Span>) -> Result<Vec<Span>, PassError> {
        let (engine, slice_bytes) = (Arc::clone(self.engine), self.clean.slice_bytes);
        if parts.is_empty() || self.handle.size_bytes().is_some_and(|it| it <= slice_bytes) {
            return Ok(parts);
        }
        let cutting = blocking(move || {
            let (slicer, mut slices) = (Slicer::new(&*engine), Vec::new());
            for part in &parts {
                slices.extend(slicer.slices(part, slice_bytes)?);
            }
            Ok::<_, MvccError>(slices)
        });
        Ok(cutting.await?)
    }

    /// Removes the garbage of one slice of the `whole` range, and adds what it has found to `result`.
    async fn collect_slice(
        &self,
        whole: &Span,
        mut span: Span,
        result: &mut PassResult,
        replicated: &mut GcState,
    ) -> Result<(), PassError> {
        let mut read = self.clean.begin_read(&span);
        loop {
            let mut page = self.find_garbage(whole.clone(), span.clone()).await?;
            read.add(&page);
            result.has_more_later |= page.more_later || !page.unresolved.is_empty();
            result.has_uncounted |= !page.unresolved.is_empty();
            result.visited += page.visited;
            result.pending += page.pending;
            result.oldest_recent = result.oldest_recent.into_iter().chain(page.oldest_recent).min();
            self.abandoned.add(Vec::new(), std::mem::take(&mut page.unresolved));
            if !page.removals.is_empty() {
                self.prepare_removal(whole, &page, replicated).await?;
                self.remove(whole, page.removals, page.bytes).await?;
            }
            match page.resume {
                Some(resume) => span = remaining_span(&span, resume),
                None => break,
            }
        }
        self.clean.end_read(&read);
        Ok(())
    }

    /// True if the range has tombstones, which may hide any number of records.
    pub(super) async fn has_tombstones(&self) -> Result<bool, PassError> {
        let whole = self.handle.descriptor().span.clone();
        let found = self.find_tombstones(whole).await?;
        Ok(found.has_newer || !found.obsolete.is_empty())
    }

    /// The counts that an earlier pass has stored. Without them the range is read again, so errors are ignored.
    pub(super) async fn load_counts(&self) -> Option<GcCounts> {
        let (engine, range_id) = (Arc::clone(self.engine), self.handle.range_id());
        let load = move || GcCounts::load(&*engine.snapshot(), range_id);
        blocking(load).catch_panic().await.ok()?.ok()?
    }

    /// Replicates the counts of a pass.
    pub(super) async fn store_counts(&self, counts: &GcCounts) -> Result<(), PassError> {
        let key = GcCounts::key(self.handle.range_id());
        self.propose(vec![Mutation::put(Family::Meta, key, counts.encode())], 0).await
    }

    /// Removes garbage from a part of the range, without the other tasks of a complete pass.
    pub(super) async fn remove_span(&self, part: &Span) -> Result<Removed, PassError> {
        if !self.state.timestamp_gate.close(self.leadership.term, self.safe_point) {
            return Err(PassError::WritesInFlight);
        }
        let whole = self.handle.descriptor().span.clone();
        let (mut span, mut removed) = (part.clone(), Removed::default());
        let mut replicated = GcState::default();
        loop {
            let page = self.find_garbage(whole.clone(), span.clone()).await?;
            if !page.removals.is_empty() {
                self.prepare_removal(part, &page, &mut replicated).await?;
                let records =
                    page.removals.iter().filter(|removal| removal.family == Family::Write);
                removed.versions += records.count() as u64;
                removed.bytes += page.bytes;
                self.remove(part, page.removals, page.bytes).await?;
            }
            match page.resume {
                Some(resume) => span = remaining_span(&span, resume),
                None => return Ok(Removed { is_empty: self.is_empty(part).await?, ..removed }),
            }
        }
    }

    /// Marks a part of the range as erased, if it is empty. Removes nothing.
    pub(super) async fn erase_span(&self, part: &Span) -> Result<Removed, PassError> {
        // Read first: no write at or below a safe point is in flight, or can follow.
        let safe_point = self.load_safe_points().await?.of_span(part);
        let is_empty = self.is_empty(part).await?;
        if is_empty && !safe_point.is_zero() {
            let mut needed = GcState::default();
            needed.erase(part, safe_point);
            self.replicate_state(&needed).await?;
        }
        Ok(Removed { is_empty, ..Removed::default() })
    }

    async fn is_empty(&self, part: &Span) -> Result<bool, PassError> {
        let (whole, part) = (self.handle.descriptor().span.clone(), part.clone());
        let found = self.read(whole, move |snapshot, tombstones| {
            rangedb_mvcc::erasure::is_empty(snapshot, tombstones, &part)
        });
        Ok(found.await??)
    }

    /// Reports intents of transactions that have ended. True if the range has any intents, which a later pass may have
    /// to report.
    pub(super) async fn find_expired_intents(&self) -> Result<bool, PassError> {
        let whole = self.handle.descriptor().span.clone();
        let (ended_until, now) = (self.ended_until, self.now);
        // A prewritten intent does not wait for the safe point: it limits the version up to which a recovery is complete.
        let is_over = move |lock: &LockRecord| {
            lock.start_ts <= ended_until || (!lock.pessimistic && lock.expires_at() < now)
        };
        let scan = self.read(whole.clone(), move |snapshot, tombstones| {
            let mut expired = scan_intents(snapshot, &whole, INTENTS_MAX, is_over)?.intents;
            let deletions = tombstones.intents().iter().filter(|lock| is_over(lock));
            expired.extend(
                deletions
                    .filter_map(|lock| Some((lock.span.as_ref()?.start.clone(), lock.clone()))),
            );
            let has_intents = !tombstones.intents().is_empty()
                || !scan_intents(snapshot, &whole, 1, |_| true)?.intents.is_empty();
            Ok::<_, ActionError>((expired, has_intents))
        });
        let (expired, has_intents) = scan.await??;
        self.abandoned.add(expired, Vec::new());
        Ok(has_intents)
    }

    /// Runs `read` on a thread that may block, with a new snapshot and the tombstones that the `whole` range has in it.
    async fn read<T: Send + 'static>(
        &self,
        whole: Span,
        read: impl FnOnce(&dyn Snapshot, &TombstoneSet) -> T + Send + 'static,
    ) -> Result<T, MvccError> {
        let engine = Arc::clone(self.engine);
        let (range_id, cursor) = (self.handle.range_id(), self.handle.index_cursor());
        let reading = blocking(move || {
            let snapshot = engine.snapshot();
            let tombstones = cursor.at(&*snapshot, range_id, &whole)?.tombstones;
            drop(cursor);
            Ok(read(&*snapshot, &tombstones))
        });
        reading.await
    }

    async fn find_garbage(&self, whole: Span, span: Span) -> Result<GarbagePage, PassError> {
        let safe_point = self.safe_point;
        let scan = self.read(whole, move |snapshot, tombstones| {
            find_garbage(snapshot, tombstones, &span, safe_point, LIMITS)
        });
        let page = scan.await??;
        metrics::RECORDS_READ.inc_by(page.visited as u64);
        Ok(page)
    }

    async fn find_tombstones(&self, whole: Span) -> Result<FoundTombstones, PassError> {
        let safe_point = self.safe_point;
        let scan = self.read(whole, move |_, tombstones| FoundTombstones {
            obsolete: obsolete_tombstones(tombstones, safe_point),
            hidden: obsolete_span(tombstones, safe_point),
            has_newer: tombstones.any_after(safe_point),
        });
        Ok(scan.await?)
    }

    pub(super) async fn load_safe_points(&self) -> Result<GcState, PassError> {
        let (engine, range_id) = (Arc::clone(self.engine), self.handle.range_id());
        let load = blocking(move || GcState::load(&*engine.snapshot(), range_id));
        Ok(load.await?.unwrap_or_default())
    }

    /// Makes all replicas refuse the reads and histories that need the garbage of a page in this part of the range.
    /// `replicated` is what this pass has replicated so far.
    async fn prepare_removal(
        &self,
        part: &Span,
        page: &GarbagePage,
        replicated: &mut GcState,
    ) -> Result<(), PassError> {
        let mut needed = replicated.clone();
        needed.raise(part, self.safe_point, self.tracked);
        for span in self.tracked.iter().filter_map(|span| span.intersect(part)) {
            needed.raise_discarded(&span, page.newest_discarded(&span)?);
        }
        if needed != *replicated {
            self.replicate_state(&needed).await?;
            *replicated = needed;
        }
        Ok(())
    }

    /// Raises the range's record to `needed`. No version in it decreases: history may have been reclaimed at a newer
    /// one, or the retention may have been extended.
    async fn replicate_state(&self, needed: &GcState) -> Result<(), PassError> {
        let mut state = self.load_safe_points().await?;
        let range = self.handle.descriptor();
        let proposal = {
            // The record replaces those of other passes, which may not be applied yet.
            let mut proposed = self.state.proposed_safe_points.lock();
            proposed.raise_to(&Span::all(), needed);
            state.raise_to(&range.span, &proposed);
            let record = Mutation::put(Family::Meta, GcState::key(range.range_id), state.encode());
            self.handle.propose(self.leadership, command(vec![record], 0))
        };
        Ok(proposal.await?)
    }

    async fn remove(
        &self,
        part: &Span,
        removals: Vec<Mutation>,
        bytes: u64,
    ) -> Result<(), PassError> {
        let proposed = self.state.proposed_safe_points.lock().of_span(part);
        invariant!(
            removals.is_empty() || proposed >= self.safe_point,
            "the safe point is replicated before versions below it are removed"
        );
        let count = removals.len() as u64;
        let entries = count.div_ceil(REMOVALS_PER_ENTRY as u64).max(1);
        let mut rest = removals.into_iter().peekable();
        while rest.peek().is_some() {
            let part = rest.by_ref().take(REMOVALS_PER_ENTRY).collect();
            self.propose(part, bytes / entries).await?;
        }
        metrics::VERSIONS.inc_by(count);
        Ok(())
    }

    async fn propose(&self, mutations: Vec<Mutation>, freed_bytes: u64) -> Result<(), PassError> {
        let latch = exclude_marks(&self.state.latches, &mutations).await?;
        let proposed = self.handle.propose(self.leadership, command(mutations, freed_bytes));
        let Some(latch) = latch else { return Ok(proposed.await?) };
        // The latch is held until the outcome is known, also if the pass is cancelled.
        let settled = detached(async move {
            let outcome = proposed.await;
            drop(latch);
            outcome
        });
        Ok(settled.await.map_err(|_| PassError::WritesInFlight)??)
    }
}

/// Latches the versions that these mutations reduce to commit-only records. A `MarkResolved` writes back the record that
/// it has read, and would so bring back a value whose deletion is removed.
async fn exclude_marks(
    latches: &Latches,
    mutations: &[Mutation],
) -> Result<Option<Latch>, PassError> {
    let mut keys = Vec::new();
    for mutation in mutations {
        if mutation.family == Family::Write && mutation.value.is_some() {
            let (encoded, version) = split_version(Family::Write, &mutation.key)?;
            keys.push(mark_latch(&decode_key(Family::Write, encoded)?, version));
        }
    }
    if keys.is_empty() {
        return Ok(None);
    }
    let queued = latches.enqueue(Scope::keys(keys), Mode::Exclusive);
    let mut latch = queued.map_err(|_| PassError::WritesInFlight)?;
    latch.wait(Instant::now() + MARKS_WAIT_MAX).await.map_err(|_| PassError::WritesInFlight)?;
    Ok(Some(latch))
}

fn command(mutations: Vec<Mutation>, freed_bytes: u64) -> wire::WriteCommand {
    wire::WriteCommand { freed_bytes, ..write_path::command(mutations, Timestamp::ZERO) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use rangedb_mvcc::key::versioned_key;

    #[tokio::test]
    async fn the_reduction_of_a_primary_and_its_mark_exclude_each_other() {
        let (latches, key) = (Latches::default(), versioned_key(b"a", Timestamp(5)));
        let scope = Scope::Key(mark_latch(b"a", Timestamp(5)));
        let earlier_mark = latches.enqueue(scope.clone(), Mode::Exclusive).unwrap();
        let removal = [Mutation::remove(Family::Write, key.clone())];
        assert!(exclude_marks(&latches, &removal).await.unwrap().is_none());

        let reduction = [Mutation::put(Family::Write, key, vec![0_u8])];
        let mut excluding = std::pin::pin!(exclude_marks(&latches, &reduction));
        assert!(excluding.as_mut().now_or_never().is_none());
        drop(earlier_mark);
        let _latch = excluding.await.unwrap();
        assert!(!latches.enqueue(scope, Mode::Exclusive).unwrap().is_held());
    }
}
