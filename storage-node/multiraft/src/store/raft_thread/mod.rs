//! The Raft threads. One thread drives many replicas. In each pass it handles the waiting tasks, collects the effects
//! of all replicas that are ready, sends the messages that need not wait for the log, writes the log of all replicas
//! with one fsync, and sends the remaining messages. The fsync may be deferred (docs/internals/durability.md).

mod active_replicas;
mod inbound;
mod lifecycle;
mod merges;
mod recovery;
mod rejoining;
mod replica_driver;
mod snapshot_source;
mod snapshots;
mod splits;

use super::apply_task::ApplyTask;
use super::disk::retention;
use super::faults::progress::{IDLE_STEP, StepCounter};
use super::raft_task::{AppliedNotice, RaftTask, RaftTaskSender};
use super::shared::Shared;
use super::task_queue::{TaskReceiver, TaskSender};
use super::{IdMap, IdSet, Result, StoreError, metrics};
use crate::transport::{Attachment, Outbound};
use active_replicas::ActiveReplicas;
use rangedb_host::fault_point;
use rangedb_raft_log::{LogChange, LogWrite};
use rangedb_replica::apply::CommittedEntry;
use rangedb_replica::{Input, Replica};
use rangedb_types::{MonotonicTime, NodeId, RangeId, ReplicaId, invariant, planted};
use replica_driver::ReplicaDriver;
use splits::PendingVotes;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Maximum number of tasks handled before the ready replicas are processed.
const DRAIN_MAX: usize = 16_384;

/// With concurrent writers, a pass that has new entries but fewer tasks than this yields the processor before it writes
/// the log, so that more entries share the fsync.
const GATHER_TASKS: usize = 256;
/// How many times one pass may yield the processor to gather more entries.
const GATHER_YIELDS: u32 = 3;

/// One Raft thread.
pub struct RaftThread {
    shared: Arc<Shared>,
    pub(super) inbox: TaskReceiver<RaftTask>,
    sender: RaftTaskSender,
    apply_thread: TaskSender<ApplyTask>,
    pub(super) replicas: IdMap<RangeId, ReplicaDriver>,
    /// Ranges whose replicas may be ready.
    pub(super) check_ready: IdSet<RangeId>,
    /// When replicas that hold back writes, appends or committed entries must be checked.
    deadlines: IdMap<RangeId, MonotonicTime>,
    /// Ranges that log compaction must visit again even if they apply nothing new, each with its durable applied index.
    pub(super) retaining: IdMap<RangeId, u64>,
    /// The ranges of all uninitialised replicas. Replicas that were initialised or removed since are dropped from the
    /// set only when it reaches its limit.
    uninitialised: IdSet<RangeId>,
    pending_votes: PendingVotes,
    active_replicas: ActiveReplicas,
    outbound: Vec<Outbound>,
    /// Committed entries that `flush` passes to the apply thread. Empty between tasks, so that no other task for the
    /// apply thread overtakes them.
    to_apply: Vec<ApplyTask>,
    /// Notices for other nodes. They are sent at the end of a pass, so that a leader's release follows all its
    /// messages.
    attachments: Vec<(NodeId, Attachment)>,
    /// Writers are concurrent: the last pass that had new entries got them from more than one task.
    is_concurrent: bool,
    /// When the log must be synced, because a sync was deferred.
    sync_due: Option<MonotonicTime>,
    /// The ranges that have a `RejoiningReplica` record in the engine, which is deleted once they have rejoined.
    rejoining: IdSet<RangeId>,
    pub(super) steps: StepCounter,
}

impl RaftThread {
    pub fn new(
        shared: Arc<Shared>,
        inbox: TaskReceiver<RaftTask>,
        sender: RaftTaskSender,
        apply_thread: TaskSender<ApplyTask>,
    ) -> Self {
        Self {
            shared,
            inbox,
            steps: sender.steps.clone(),
            sender,
            apply_thread,
            replicas: IdMap::default(),
            check_ready: IdSet::default(),
            deadlines: IdMap::default(),
            retaining: IdMap::default(),
            uninitialised: IdSet::default(),
            pending_votes: PendingVotes::default(),
            active_replicas: ActiveReplicas::default(),
            outbound: Vec::new(),
            to_apply: Vec::new(),
            attachments: Vec::new(),
            is_concurrent: false,
            sync_due: None,
            rejoining: IdSet::default(),
        }
    }

    /// Runs until it receives `Stop` or a failure must end the process.
    pub fn run(mut self) -> Result<()> {
        let tick = self.shared.settings.replica.tick;
        let mut next_tick = self.shared.clock.now() + tick;
        loop {
            self.steps.step();
            let now = self.shared.clock.now();
            let deadlines = self.deadlines.values().copied().chain(self.sync_due);
            let wake_at = deadlines.fold(next_tick, MonotonicTime::min);
            if !self.drain(wake_at.since(now).min(IDLE_STEP))? {
                self.stop();
                return Ok(());
            }
            let now = self.shared.clock.now();
            if now >= next_tick {
                self.report_pause(now.since(next_tick));
                self.tick(now);
                self.remove_rejoined()?;
                // Missed ticks are not made up for: a burst of ticks would start needless elections.
                next_tick = now + tick;
            }
            self.process_ready(now)?;
        }
    }

    /// Handles the waiting tasks. False after `Stop`.
    fn drain(&mut self, wait: Duration) -> Result<bool> {
        let wait = if self.check_ready.is_empty() { wait } else { Duration::ZERO };
        let mut next = self.inbox.take_within(wait);
        let (mut taken, mut gathered, mut with_entries) = (0, 0, 0);
        while let Some(task) = next {
            if matches!(task, RaftTask::Stop) {
                return Ok(false);
            }
            with_entries += usize::from(task.has_entries());
            self.handle(task)?;
            self.steps.step();
            taken += 1;
            next = if taken < DRAIN_MAX { self.inbox.take() } else { None };
            let expects_more = with_entries > usize::from(!self.is_concurrent);
            if next.is_none() && expects_more && taken < GATHER_TASKS && gathered < GATHER_YIELDS {
                // Threads that are about to propose run first, so that their entries share this fsync.
                gathered += 1;
                std::thread::yield_now();
                next = self.inbox.take();
            }
        }
        if with_entries > 0 {
            self.is_concurrent = with_entries > 1;
        }
        metrics::INBOX_DRAINED.observe(taken as f64);
        Ok(true)
    }

    /// Logs that a tick is `late` by more than the length of a lease, to explain the elections that may follow. Nothing
    /// is logged if another node is about as slow, because disks that are slow everywhere cost no lease.
    fn report_pause(&self, late: Duration) {
        if late < self.shared.settings.replica.lease_length()
            || self.shared.support.has_peer_as_slow(late, self.shared.clock.now())
        {
            return;
        }
        let leaders = self.replicas.values().filter(|driver| driver.core.is_leader()).count();
        tracing::info!(
            seconds = late.as_secs_f64(),
            leaders,
            "the process was paused (machine suspended, process stopped, no processor free, or a stalled disk): its \
             leases have expired, other nodes may now lead its ranges"
        );
    }

    pub(super) fn handle(&mut self, task: RaftTask) -> Result<()> {
        let now = self.shared.clock.now();
        match task {
            RaftTask::Replica { range_id, input } => self.step_replica(range_id, input, now),
            RaftTask::Inbound { inbound, memory } => {
                self.handle_message(*inbound, now);
                drop(memory);
            }
            RaftTask::Notices(notices) => self.handle_notices(notices, now),
            RaftTask::Wake(range_id) => self.wake(range_id, now),
            RaftTask::Offered { range, to_replica, done } => {
                done(self.check_offer(&range, to_replica).map_err(|error| error.to_string()));
            }
            RaftTask::Staged { staged, done } => self.handle_snapshot(*staged, done, now),
            RaftTask::Installed { range_id, result } => {
                self.finish_installation(range_id, result)?
            }
            RaftTask::SnapshotSent { range_id, to, term, installed } => {
                self.step_replica(range_id, Input::SnapshotSent { to, term, installed }, now);
            }
            RaftTask::Bootstrap { descriptor, done } => done(self.bootstrap(descriptor, now)),
            RaftTask::Applied(notices) => self.handle_applied(notices, now),
            RaftTask::Recovery(task) => self.handle_recovery(task, now)?,
            RaftTask::Adopt { created, campaign } => self.adopt_split(created, campaign)?,
            RaftTask::Destroyed { range_id, replica_id } => {
                self.finish_removal(range_id, replica_id)?
            }
            RaftTask::RemoveUninitialised { range_id, replica_id } => {
                self.remove_uninitialised(range_id, replica_id)?
            }
            RaftTask::ForceCommit { range_id, position } => {
                if let Some(driver) = self.replicas.get_mut(&range_id)
                    && !driver.core.is_busy()
                {
                    driver.core.force_commit(position);
                    self.check_ready.insert(range_id);
                }
            }
            RaftTask::RemovalConfirmed { range_id, newer } => {
                self.handle_confirmed_removal(range_id, &newer)
            }
            RaftTask::Halted { range_id, replica_id } => {
                let same = |driver: &&mut ReplicaDriver| driver.core.replica_id == replica_id;
                if let Some(driver) = self.replicas.get_mut(&range_id).filter(same) {
                    driver.core.halt();
                    self.check_ready.insert(range_id);
                }
            }
            RaftTask::MergeImpossible { range_id } => self.request_snapshot(range_id),
            RaftTask::CompactLogs { durable, force, keep_bytes, before_purge } => {
                self.compact_logs(durable, &force, keep_bytes, before_purge)?;
            }
            RaftTask::Stop => unreachable!("handled by the caller"),
        }
        Ok(())
    }

    fn step_replica(&mut self, range_id: RangeId, input: Input, now: MonotonicTime) {
        match self.replicas.get_mut(&range_id) {
            Some(driver) => {
                driver.step(input, now);
                self.schedule(range_id, now);
            }
            None => ReplicaDriver::reject(input),
        }
    }

    /// Decides when a replica is visited next; call after it has changed. The next pass visits the replica only if it
    /// has work, which most ticks, applied entries and late acknowledgements do not cause.
    fn schedule(&mut self, range_id: RangeId, now: MonotonicTime) {
        let Some(driver) = self.replicas.get_mut(&range_id) else { return };
        if !driver.settle(&self.shared, now) {
            self.check_ready.insert(range_id);
            return;
        }
        driver.take_notices(&mut self.attachments);
        if !driver.core.is_quiescent() {
            self.active_replicas.add_active(range_id);
        }
        match driver.core.deadline() {
            Some(deadline) => self.deadlines.insert(range_id, deadline),
            None => self.deadlines.remove(&range_id),
        };
    }

    fn handle_applied(&mut self, notices: Vec<AppliedNotice>, now: MonotonicTime) {
        for notice in notices {
            let same = |driver: &&mut ReplicaDriver| driver.core.replica_id == notice.replica_id;
            let Some(driver) = self.replicas.get_mut(&notice.range_id).filter(same) else {
                continue;
            };
            if notice.bounds_changed || !notice.changes.is_empty() {
                self.shared.changed.notify_waiters();
            }
            if notice.removed {
                // The replica was removed from its range. It must send no messages while it waits for the apply
                // thread's `RaftTask::Destroyed`.
                continue;
            }
            driver.step(
                Input::Applied {
                    position: notice.position,
                    descriptor: notice.descriptor,
                    changes: notice.changes,
                    frozen: notice.frozen,
                },
                now,
            );
            if notice.bounds_changed {
                driver.core.broadcast_commit();
            }
            self.schedule(notice.range_id, now);
        }
    }

    /// Collects and executes the effects of all replicas that may be ready, with one log write.
    pub(super) fn process_ready(&mut self, now: MonotonicTime) -> Result<()> {
        let mut check_ready = std::mem::take(&mut self.check_ready);
        check_ready.extend(self.deadlines.extract_if(|_, at| *at <= now).map(|(id, _)| id));
        let mut log = LogWrite::default();
        let mut sync = self.sync_due.is_some_and(|due| due <= now);
        let mut written = Vec::with_capacity(check_ready.len());
        for range_id in check_ready {
            self.steps.step();
            let Some(driver) = self.replicas.get_mut(&range_id) else { continue };
            let replica_id = driver.core.replica_id;
            let unreadable = |error| StoreError::ReadCommitted(replica_id, error);
            let deferred = driver.core.take_deferred_entries(now).map_err(unreadable)?;
            Self::add_entries(&mut self.to_apply, range_id, deferred);
            let effects = driver.ready(&self.shared, now);
            driver.take_notices(&mut self.attachments);
            if !driver.core.is_quiescent() {
                self.active_replicas.add_active(range_id);
            }
            match driver.core.deadline() {
                Some(deadline) => self.deadlines.insert(range_id, deadline),
                None => self.deadlines.remove(&range_id),
            };
            let Some(effects) = effects else {
                driver.discard_unwanted_snapshot(&self.shared);
                continue;
            };
            sync |= effects.must_sync && !planted!("log-not-synced");
            if effects.must_sync_later && self.sync_due.is_none() {
                self.sync_due = self.shared.settings.replica.sync_interval.map(|it| now + it);
            }
            driver.send(effects.send_now, &self.shared, &self.sender, &mut self.outbound);
            Self::add_entries(&mut self.to_apply, range_id, effects.apply);
            log.changes.extend(effects.log);
            if effects.install.is_some() {
                driver.install(&self.shared, &self.sender);
            } else {
                driver.discard_unwanted_snapshot(&self.shared);
                written.push(range_id);
            }
        }
        self.flush();
        // The sync is skipped if there is nothing to sync. A replica that begins to install a snapshot asks for one
        // without having log changes yet.
        let sync = sync && (self.sync_due.take().is_some() || !log.is_empty());
        self.write_log(log, sync)?;
        for range_id in written {
            self.handle_persisted(range_id, now);
        }
        self.flush();
        if !self.attachments.is_empty() {
            self.shared.sender.attach(std::mem::take(&mut self.attachments));
        }
        Ok(())
    }

    fn handle_persisted(&mut self, range_id: RangeId, now: MonotonicTime) {
        let Some(driver) = self.replicas.get_mut(&range_id) else { return };
        let persisted = driver.persisted(&self.shared);
        driver.send(persisted.send, &self.shared, &self.sender, &mut self.outbound);
        Self::add_entries(&mut self.to_apply, range_id, persisted.apply);
        driver.step_deferred(now);
        // Effects of the persisted entries are collected in the next pass, together with new tasks.
        self.schedule(range_id, now);
    }

    fn add_entries(to_apply: &mut Vec<ApplyTask>, range_id: RangeId, entries: Vec<CommittedEntry>) {
        if !entries.is_empty() {
            metrics::apply_queue_grew(&entries);
            to_apply.push(ApplyTask::Entries { range_id, entries });
        }
    }

    fn write_log(&self, log: LogWrite, sync: bool) -> Result<()> {
        if log.is_empty() && !sync {
            return Ok(());
        }
        fault_point!(thread "between sending entries and writing them");
        let timer = metrics::LOG_WRITE_SECONDS.start_timer();
        self.steps.set_writing_log(true);
        let write = |log| self.shared.use_log(|| self.shared.log.write(log, sync));
        let written = self.shared.work.time_log_write(&*self.shared.clock, log, write);
        self.steps.set_writing_log(false);
        // A failed write or fsync is never retried: the state on disk is unknown afterwards.
        written?;
        timer.observe_duration();
        Ok(())
    }

    /// Passes on the collected entries and messages. Their receivers are woken once, and handle them as one batch.
    fn flush(&mut self) {
        if !self.to_apply.is_empty() {
            for task in self.to_apply.drain(..) {
                self.apply_thread.enqueue(task);
            }
            self.apply_thread.wake();
        }
        if !self.outbound.is_empty() {
            self.shared.sender.send(std::mem::take(&mut self.outbound));
        }
    }

    /// Truncates logs up to the applied indexes that are durable in the data engine.
    fn compact_logs(
        &mut self,
        changed: IdMap<RangeId, u64>,
        force: &IdSet<ReplicaId>,
        keep_bytes: u64,
        before_purge: Option<crossbeam_channel::Sender<u64>>,
    ) -> Result<()> {
        let mut durable = std::mem::take(&mut self.retaining);
        durable.extend(changed);
        self.repeat_commit_notices(&durable);
        let over_limit = |amount: fn(&Replica) -> u64, allowed: u64| {
            let kept =
                durable.keys().filter_map(|id| Some((amount(&self.replicas.get(id)?.core), *id)));
            retention::ranges_to_truncate(kept.filter(|(it, _)| *it > 0).collect(), allowed)
        };
        let keep_entries =
            self.shared.settings.retain_total_entries / self.shared.raft_threads.len() as u64;
        let mut to_cut = over_limit(Replica::bytes_for_lagging_followers, keep_bytes);
        to_cut.extend(over_limit(Replica::entries_for_lagging_followers, keep_entries));
        let mut log = LogWrite::default();
        for (range_id, index) in &durable {
            let Some(driver) = self.replicas.get_mut(range_id) else { continue };
            if driver.core.may_truncate_later(*index) {
                self.retaining.insert(*range_id, *index);
                if self.shared.settings.retain_total_bytes > 0
                    && driver.core.may_keep_log_for_others(*index)
                {
                    self.shared.keeps_logs.store(true, Ordering::Relaxed);
                }
            }
            let force = force.contains(&driver.core.replica_id);
            let for_absent = keep_bytes > 0
                && !to_cut.contains(range_id)
                && driver.core.bytes_for_lagging_followers() <= driver.snapshot_bytes();
            let early = before_purge
                .as_ref()
                .and_then(|_| driver.core.compaction_before_purge(*index, for_absent));
            let change = early.or_else(|| driver.core.compaction(*index, force, for_absent));
            let Some(change) = change else { continue };
            if let LogChange::Truncate { position, .. } = &change {
                invariant!(position.index <= *index, "a log is cut only where its data is durable");
                driver.core.log_compacted(*position);
                driver.handle.recent_writes.add_truncation();
            }
            log.changes.push(change);
        }
        self.write_log(log, false)?;
        if let Some(reply) = before_purge {
            let sizes =
                durable.keys().filter_map(|id| self.replicas.get(id)?.core.large_log_bytes());
            // The purge may have stopped waiting; the send error is ignored.
            let _ = reply.try_send(sizes.sum());
        }
        Ok(())
    }

    /// Lets the leaders among these ranges tell their followers if the needed part of the log has changed.
    fn repeat_commit_notices(&mut self, ranges: &IdMap<RangeId, u64>) {
        if self.shared.settings.retain_total_bytes == 0 {
            return;
        }
        for range_id in ranges.keys() {
            let driver = self.replicas.get_mut(range_id);
            if driver.is_some_and(|it| it.core.repeat_commit_notices()) {
                self.check_ready.insert(*range_id);
            }
        }
    }

    fn stop(&mut self) {
        for driver in self.replicas.values_mut() {
            driver.stop();
        }
        // Requests that are still in the inbox fail when their replies are dropped.
    }
}

impl Drop for RaftThread {
    /// Stops the apply thread too, however this thread ends.
    fn drop(&mut self) {
        self.apply_thread.send(ApplyTask::Stop);
    }
}
