//! The apply threads, which write committed entries to the data engine.
//!
//! An apply thread owns the applied state of its ranges. It writes the waiting entries of many ranges as one batch,
//! with the state of each range in the same batch as its data, makes the batch visible, and only then settles the
//! proposals.

mod merges;
mod remainders;
mod replace;
mod waiting_runs;

use super::apply_task::ApplyTask;
use super::disk::range_state;
use super::faults::progress::{IDLE_STEP, StepCounter};
use super::raft_task::{AppliedNotice, RaftTask, RaftTaskSender, SplitReplica};
use super::replicas::change_feeds::ChangedKeys;
use super::replicas::consistency_checks::{CheckPlan, ChecksumResult, ComputedChecksum};
use super::replicas::handle::ReplicaHandle;
use super::shared::Shared;
use super::task_queue::TaskReceiver;
use super::{IdMap, Result, StoreError, metrics};
use merges::StalledMerges;
use raft::eraftpb::{ConfChangeV2, Entry};
use rangedb_engine::{Durability, Engine, WriteBatch};
use rangedb_host::fault_point;
use rangedb_mvcc::{MvccError, RangeChecksum, tombstones_for_split};
use rangedb_replica::apply::{Applier, ApplyResult, CommittedEntry, Outcome, SplitOff};
use rangedb_replica::proposals::ProposeReply;
use rangedb_replica::{Halt, ProposeError};
use rangedb_types::{RangeDescriptor, RangeId, SupportedLevels, invariant};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use waiting_runs::{WaitingRuns, may_be_run};

/// Maximum size of a batch, unless a single entry is larger.
const BATCH_BYTES_TARGET: usize = 4 << 20;

/// The applied state of one range, and its replica's handle.
struct AppliedRange {
    applier: Applier,
    handle: Arc<ReplicaHandle>,
    removed: bool,
    /// The replica cannot apply its next log entry, and has stopped applying: see [`Halt`].
    halted: bool,
}

/// Answers to proposals, sent when the batch is visible.
type Answers = Vec<(Vec<ProposeReply>, Result<(), ProposeError>)>;

/// Changes of one range in the current batch that other components must be notified of.
#[derive(Default)]
struct BatchEffects {
    changes: Vec<ConfChangeV2>,
    /// Fences or range tombstones were written.
    metadata: bool,
    /// The bounds changed.
    bounds_changed: bool,
    /// The keys that the batch has written, for the subscribers of change feeds.
    keys: ChangedKeys,
}

/// Applies an entry and updates the range's size. Also returns the bytes that garbage collection freed.
fn apply_one(
    range: &mut AppliedRange,
    entry: &Entry,
    supported: SupportedLevels,
    batch: &mut WriteBatch,
) -> (Result<ApplyResult, Halt>, u64) {
    let (bytes_before, freed) = (batch.data_bytes(), range.applier.freed_bytes);
    let (first, largest_commit) = (batch.len(), range.applier.largest_commit);
    let applied = range.applier.apply(entry, supported, batch);
    if applied.is_ok() {
        range.handle.recent_writes.add_entry(&range.applier, entry.data.len());
    }
    if range.applier.largest_commit > largest_commit {
        range.handle.mark_written();
    }
    range.handle.indexes.stage(range.handle.range_id(), entry.index, batch, first);
    range.handle.add_bytes(batch.data_bytes() - bytes_before);
    let freed = range.applier.freed_bytes - freed;
    if freed > 0 {
        range.handle.remove_bytes(freed);
    }
    (applied, freed)
}

/// One apply thread.
pub struct ApplyThread {
    shared: Arc<Shared>,
    engine: Arc<dyn Engine>,
    pub(super) tasks: TaskReceiver<ApplyTask>,
    raft_thread: RaftTaskSender,
    ranges: IdMap<RangeId, AppliedRange>,
    merges: StalledMerges,
    runs: WaitingRuns,
    batch: WriteBatch,
    answers: Answers,
    effects: IdMap<RangeId, BatchEffects>,
    pub(super) steps: StepCounter,
}

impl ApplyThread {
    pub fn new(
        shared: Arc<Shared>,
        tasks: TaskReceiver<ApplyTask>,
        raft_thread: RaftTaskSender,
    ) -> Self {
        Self {
            engine: Arc::clone(&shared.engine),
            shared,
            tasks,
            raft_thread,
            ranges: IdMap::default(),
            merges: StalledMerges::default(),
            runs: WaitingRuns::default(),
            batch: WriteBatch::new(),
            answers: Vec::new(),
            effects: IdMap::default(),
            steps: StepCounter::default(),
        }
    }

    /// Runs until it receives `Stop` or a failure must end the process.
    pub fn run(mut self) -> Result<()> {
        loop {
            self.steps.step();
            // A handover may have been blocked by the placeholder of a snapshot. No task announces that such a snapshot
            // was discarded, so the handovers are retried in every pass.
            self.hand_over_frozen_ranges()?;
            let mut wait = if self.runs.is_empty() { IDLE_STEP } else { Duration::ZERO };
            while self.batch.byte_size() < BATCH_BYTES_TARGET
                && let Some(task) = self.tasks.take_within(std::mem::take(&mut wait))
            {
                if !self.accept(task)? {
                    return Ok(());
                }
            }
            if let Some(run) = self.runs.take_one() {
                self.handle(run)?;
            }
            self.write()?;
        }
    }

    /// Handles a task, or sets it aside if its entries contain or follow a sorted run. Only entries of other ranges may
    /// overtake the waiting runs: before any other task, all runs are applied. Returns false after `Stop`.
    fn accept(&mut self, task: ApplyTask) -> Result<bool> {
        let Some(task) = self.runs.set_aside(task) else { return Ok(true) };
        while !matches!(task, ApplyTask::Entries { .. })
            && let Some(run) = self.runs.take_one()
        {
            self.handle(run)?;
        }
        self.handle(task)
    }

    /// Executes one task. Returns false after `Stop`.
    pub(super) fn handle(&mut self, task: ApplyTask) -> Result<bool> {
        self.steps.step();
        match task {
            ApplyTask::Register { applier, handle, reset, placeholder } => {
                self.write()?;
                let pool = &self.shared.index_memory;
                handle.indexes.load(&reset, &*self.engine.snapshot(), &applier.descriptor, pool);
                self.shared.log_tails.register(&handle.recent_writes, &applier);
                handle.publish_applied(&applier);
                // An installed snapshot may contain other fences and range tombstones, so cached ones are invalidated.
                // Two increments leave the generation even, which means that no write is in progress.
                handle.bump_metadata_generation();
                handle.bump_metadata_generation();
                let range_id = applier.descriptor.range_id;
                self.shared.applied_ranges.lock().insert(range_id);
                self.drop_pending_merge(range_id);
                self.shared.halted.remove(range_id);
                let range = AppliedRange { applier, handle, removed: false, halted: false };
                self.ranges.insert(range_id, range);
                drop(placeholder);
                self.hand_over_frozen_ranges()?;
            }
            ApplyTask::Entries { range_id, entries } => {
                fault_point!(thread "between commit and apply");
                metrics::apply_queue_shrank(&entries);
                self.apply(range_id, entries)?;
                self.hand_over_frozen_ranges()?;
            }
            ApplyTask::HandOver { range_id, request } => {
                self.merges.requests.insert(range_id, request);
                self.hand_over_frozen_ranges()?;
                self.reject_impossible_request(range_id)?;
            }
            ApplyTask::Replace(replacement, done) => self.replace(&replacement, done)?,
            ApplyTask::Merge { left, right, placeholder } => {
                self.apply_merge(left, &right, placeholder)?;
            }
            ApplyTask::MergeImpossible { range_id } => self.merge_impossible(range_id)?,
            ApplyTask::Halt { range_id, right } => {
                self.halt(range_id, &Halt::Neighbour { right })?;
            }
            ApplyTask::Destroy { range_id, newer } => {
                self.write()?;
                self.destroy(range_id, newer.as_deref())?;
            }
            ApplyTask::DiscardRemainders(newer) => self.discard_remainders(&newer)?,
            ApplyTask::RecoverRemainder(range, history_floor, done) => {
                self.recover_remainder(&range, history_floor)?;
                // The node may be stopping; the send error is ignored.
                let _ = done.send(());
            }
            ApplyTask::Stop => {
                self.write()?;
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn apply(&mut self, range_id: RangeId, entries: Vec<CommittedEntry>) -> Result<()> {
        let mut entries = entries.into_iter();
        while let Some(committed) = entries.next() {
            if self.merges.is_stalled(range_id) {
                self.merges.stall(range_id, std::iter::once(committed).chain(entries));
                return Ok(());
            }
            if committed.is_boundary() {
                self.write()?;
                fault_point!(thread "before a change of bounds is applied");
                let checked = self.check_split(range_id, &committed.entry);
                match checked.and_then(|()| self.merge_to_apply(range_id, &committed)) {
                    Ok(None) => {}
                    Ok(Some(plan)) => {
                        self.merges.stall(range_id, std::iter::once(committed).chain(entries));
                        self.shared.request_right_range(&plan, range_id);
                        return Ok(());
                    }
                    Err(halt) => self.halt(range_id, &halt)?,
                }
            }
            let may_be_run = may_be_run(&committed);
            let CommittedEntry { entry, replies } = committed;
            if may_be_run {
                self.write()?;
            }
            match self.apply_entry(range_id, &entry)? {
                Some((outcome, result)) => {
                    self.answers.push((replies, result));
                    self.handle_outcome(range_id, outcome)?;
                }
                None => self.answers.push((replies, Err(ProposeError::OutcomeUnknown))),
            }
            if may_be_run {
                self.write_run()?;
            }
        }
        Ok(())
    }

    /// Writes a batch that holds a single large entry, and allows the engine to ingest it as a table file. That is safe
    /// because its keys lie in one range, which only this thread writes. The entry needs a batch of its own: together
    /// with other entries, the batch would span existing keys.
    fn write_run(&mut self) -> Result<()> {
        if !self.batch.is_empty() {
            self.batch.claim_span();
        }
        self.write()
    }

    /// Fails if the entry is a split that would overwrite a range which already exists on this node, or that has to
    /// cut range tombstones in a damaged file. The entry is tried on a copy of the range's state.
    fn check_split(&self, range_id: RangeId, entry: &Entry) -> Result<(), Halt> {
        let Some(range) = self.ranges.get(&range_id) else { return Ok(()) };
        let supported = self.shared.levels.supported();
        let tried = range.applier.clone().apply(entry, supported, &mut WriteBatch::new());
        let Ok((Outcome::Split(split), _)) = tried else { return Ok(()) };
        let keys: Vec<_> = split.created.iter().map(|it| &it.descriptor.span.start[..]).collect();
        let cut = tombstones_for_split(&*self.engine.snapshot(), &split.old_span, &keys);
        if matches!(cut, Err(MvccError::Engine(error)) if error.is_corruption()) {
            return Err(Halt::DamagedFile { index: entry.index });
        }
        let registry = self.shared.registry.read();
        let are_new = split.created.iter().all(|it| registry.get(it.descriptor.range_id).is_none());
        Halt::unless(are_new, entry.index, "no range exists before the split that creates it")
    }

    /// Adds an entry to the batch. `None` if the replica was removed or is halted.
    fn apply_entry(&mut self, range_id: RangeId, entry: &Entry) -> Result<Option<ApplyResult>> {
        let applies = |range: &&mut AppliedRange| !range.removed && !range.halted;
        let Some(range) = self.ranges.get_mut(&range_id).filter(applies) else { return Ok(None) };
        let supported = self.shared.levels.supported();
        let first = self.batch.len();
        let (applied, freed) = apply_one(range, entry, supported, &mut self.batch);
        let applied = match applied {
            Ok(applied) => applied,
            Err(halt) => {
                self.halt(range_id, &halt)?;
                return Ok(None);
            }
        };
        self.shared.freed_bytes.fetch_add(freed, Ordering::Relaxed);
        let is_leader = range.handle.is_leader();
        if !is_leader {
            self.shared.work.add_followed(self.batch.len() - first, entry.data.len());
        }
        let keys = &mut self.effects.entry(range_id).or_default().keys;
        if self.shared.change_feeds.has_subscribers() && is_leader {
            keys.add_entry(self.batch.iter_from(first));
        } else {
            // Changed keys are tracked only on a leader whose node has change feeds. Here all keys count as changed,
            // because a feed may be opened, or the replica may become leader, before the batch is written.
            *keys = ChangedKeys::All;
        }
        Ok(Some(applied))
    }

    /// Executes the effects of an applied entry, other than its writes.
    fn handle_outcome(&mut self, range_id: RangeId, outcome: Outcome) -> Result<()> {
        let Some(range) = self.ranges.get_mut(&range_id) else { return Ok(()) };
        let effects = self.effects.entry(range_id).or_default();
        match outcome {
            Outcome::Done => {}
            Outcome::MetadataChanged => {
                if !effects.metadata {
                    effects.metadata = true;
                    range.handle.bump_metadata_generation();
                }
            }
            Outcome::ConfChanged(change) => effects.changes.push(change),
            Outcome::Removed(change) => {
                effects.changes.push(change);
                range.removed = true;
                self.write()?;
                self.destroy(range_id, None)?;
            }
            Outcome::ConsistencyCheck(plan) => {
                self.write()?;
                self.start_checksum(range_id, plan);
            }
            Outcome::DescriptorChanged => {
                effects.bounds_changed = true;
                // Readers must see the freeze on the handle before it reaches the engine and its proposer is answered.
                range.handle.set_frozen(range.applier.frozen);
                self.write()?;
            }
            Outcome::Split(split) => {
                effects.bounds_changed = true;
                self.split(range_id, *split)?;
            }
        }
        Ok(())
    }

    /// Stops a replica before an entry that it cannot apply. Earlier entries are still written, and its data is kept.
    fn halt(&mut self, range_id: RangeId, why: &Halt) -> Result<()> {
        let Some(range) = self.ranges.get_mut(&range_id).filter(|range| !range.halted) else {
            return Ok(());
        };
        range.halted = true;
        let replica_id = range.applier.replica_id;
        self.write()?;
        self.drop_pending_merge(range_id);
        self.shared.halted.add(range_id, replica_id, why);
        self.raft_thread.send(RaftTask::Halted { range_id, replica_id });
        self.reject_impossible_request(range_id)
    }

    /// Applies a split as one durable batch; all entries before it are already written. The new replicas may send
    /// messages only afterwards: after a crash, a replica with a log but without state would be deleted.
    fn split(&mut self, range_id: RangeId, split: SplitOff) -> Result<()> {
        let Some(range) = self.ranges.get(&range_id) else { return Ok(()) };
        let handle = Arc::clone(&range.handle);
        for part in &split.created {
            self.inherit_recovery_point(&handle, part.descriptor.range_id);
        }
        let new_ids = split.created.iter().map(|it| it.descriptor.range_id).collect();
        self.shared.log_tails.add_split(&handle.recent_writes, &range.applier, new_ids);
        handle.split_size(range.applier.applied.index, split.left_bytes);
        let engine = self.engine.as_ref();
        let created = range_state::split_off(engine, &mut self.batch, &range.applier, split)?;
        let reserve = |(applier, bytes): (Applier, u64)| {
            let placeholder = self.shared.placeholders.reserve_inherited(&applier.descriptor);
            SplitReplica { applier, bytes, placeholder }
        };
        let created: Vec<_> = created.into_iter().map(reserve).collect();
        self.write_new_bounds(&handle)?;
        let Some(SplitReplica { applier: first, .. }) = created.first() else { return Ok(()) };
        let (right, new_ranges) = (first.descriptor.range_id, created.len());
        tracing::info!(%range_id, %right, new_ranges, "the range was split");
        invariant!(self.batch.is_empty(), "a split is written before its new replicas get logs");
        fault_point!(thread "between a split and its new replicas");
        self.shared.adopt(created, handle.is_leader());
        Ok(())
    }

    /// Writes the batch of a split or a merge, which changes the range's fences and range tombstones as a whole.
    fn write_new_bounds(&mut self, handle: &ReplicaHandle) -> Result<()> {
        handle.bump_metadata_generation();
        let reset = handle.indexes.reset();
        self.write_with(Durability::Synced)?;
        handle.bump_metadata_generation();
        let pool = &self.shared.index_memory;
        handle.indexes.load(&reset, &*self.engine.snapshot(), &handle.descriptor(), pool);
        Ok(())
    }

    pub(super) fn write(&mut self) -> Result<()> {
        self.write_with(Durability::Buffered)
    }

    /// Writes the batch, makes it visible, answers the proposals, and notifies the Raft thread.
    fn write_with(&mut self, durability: Durability) -> Result<()> {
        invariant!(
            (self.batch.is_empty() || !self.effects.is_empty())
                && self.effects.keys().all(|range_id| self.ranges.contains_key(range_id)),
            "data is written in one batch with the applied index that covers it"
        );
        if self.effects.is_empty() && self.answers.is_empty() {
            return Ok(());
        }
        for (range_id, effects) in &self.effects {
            let changed = effects.bounds_changed || !effects.changes.is_empty();
            range_state::put(&mut self.batch, &self.ranges[range_id].applier, changed);
        }
        self.engine.write(&self.batch, durability).map_err(StoreError::Write)?;
        self.batch.clear();
        fault_point!(thread "between apply and publish");
        let mut notices = Vec::with_capacity(self.effects.len());
        for (range_id, effects) in self.effects.drain() {
            let Some(range) = self.ranges.get(&range_id) else { continue };
            let applier = &range.applier;
            range.handle.publish_applied(applier);
            if effects.metadata {
                range.handle.indexes.publish();
                range.handle.bump_metadata_generation();
            }
            if self.shared.change_feeds.has_subscribers() && range.handle.is_leader() {
                let keys = if effects.bounds_changed { &ChangedKeys::All } else { &effects.keys };
                self.shared.change_feeds.mark_keys(range_id, applier.largest_commit, keys);
            }
            notices.push(AppliedNotice {
                range_id,
                replica_id: applier.replica_id,
                position: applier.applied,
                descriptor: Arc::clone(&applier.descriptor),
                changes: effects.changes,
                bounds_changed: effects.bounds_changed,
                frozen: applier.frozen.is_some(),
                removed: range.removed,
            });
        }
        // Lists the ranges for log compaction. Their applied indexes must be published first, or compaction could take
        // a range from this set and read its old index.
        self.shared.applied_ranges.lock().extend(notices.iter().map(|notice| notice.range_id));
        for (replies, result) in self.answers.drain(..) {
            for reply in replies {
                reply(result.clone());
            }
        }
        self.notify_applied(notices);
        Ok(())
    }

    /// Tells the Raft thread which entries were applied. To save a wake-up, the notices wait in its queue for the next
    /// pass, unless one of the replicas needs its notice at once.
    fn notify_applied(&self, notices: Vec<AppliedNotice>) {
        let handles: Vec<_> = notices.iter().map(|it| &self.ranges[&it.range_id].handle).collect();
        self.raft_thread.enqueue(RaftTask::Applied(notices));
        if handles.iter().any(|handle| handle.awaits_applied.load(Ordering::SeqCst)) {
            self.raft_thread.wake();
        }
    }

    /// Deletes the data of a removed replica, except for its remainder, and writes its tombstone.
    fn destroy(&mut self, range_id: RangeId, newer: Option<&RangeDescriptor>) -> Result<()> {
        let mut batch = WriteBatch::new();
        let kept = newer.map_or_else(Vec::new, |newer| self.set_aside(&mut batch, range_id, newer));
        let Some(range) = self.ranges.remove(&range_id) else {
            return Ok(());
        };
        self.shared.halted.remove(range_id);
        self.drop_pending_merge(range_id);
        let replica_id = range.applier.replica_id;
        range_state::remove(&mut batch, &range.applier.descriptor, replica_id, &kept);
        let written = self.engine.write(&batch, Durability::Synced);
        written.map_err(|error| StoreError::Remove(range_id, error))?;
        self.shared.removal_candidates.notify_remainders();
        self.raft_thread.send(RaftTask::Destroyed { range_id, replica_id });
        self.reject_impossible_request(range_id)
    }

    /// Computes a checksum of the range's current contents, on a separate thread.
    ///
    /// A replica keeps only its latest checks, and the thread of an older one ends. So a follower that replays many
    /// checks holds only a few threads and engine snapshots.
    fn start_checksum(&self, range_id: RangeId, CheckPlan { check_id, slice }: CheckPlan) {
        let Some(range) = self.ranges.get(&range_id) else { return };
        let snapshot = self.engine.snapshot();
        let (handle, applier) = (Arc::clone(&range.handle), range.applier.clone());
        handle.checks().begin(check_id, applier.applied.index);
        self.shared.unfinished_comparisons.record(&applier.descriptor.span, slice.as_ref());
        let span = slice.map_or_else(|| applier.descriptor.span.clone(), |slice| slice.span);
        let checksums = self.shared.checksums.clone();
        let compute = move || {
            let applied_index = applier.applied.index;
            let is_kept = || handle.checks().index_of(check_id).is_some();
            match rangedb_mvcc::slice_checksum(
                snapshot.as_ref(),
                &applier.descriptor,
                &span,
                is_kept,
            ) {
                Ok(None) => {}
                Ok(Some(RangeChecksum { checksum, entries, .. })) => {
                    let result = ChecksumResult { applied_index, checksum, entries };
                    handle.checks().add(check_id, result);
                    let (replica_id, range) = (applier.replica_id, applier.descriptor);
                    let computed = ComputedChecksum { check_id, replica_id, range, span, result };
                    // There is no receiver while the node starts or stops; the send error is ignored.
                    let _ = checksums.send(computed);
                }
                Err(error) => tracing::error!(%range_id, %error, "cannot compute a checksum"),
            }
        };
        if let Err(error) = rangedb_host::spawn_thread("checksum", compute) {
            tracing::warn!(%range_id, %error, "cannot start a thread for a checksum");
        }
    }
}

impl Drop for ApplyThread {
    /// Makes the handles of this thread's ranges deny their leadership. Dropping the queued entries releases the
    /// latches of writes that were acknowledged but not applied, and a read would miss those writes.
    fn drop(&mut self) {
        self.raft_thread.has_apply_ended.store(true, Ordering::Release);
    }
}
