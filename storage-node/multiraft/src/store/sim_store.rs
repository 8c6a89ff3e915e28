//! A store without running threads: a simulation executes their steps one at a time, in any order.
//!
//! Every step runs the code of the real threads.

use super::apply_task::ApplyTask;
use super::apply_thread::ApplyThread;
use super::disk::log_compaction;
use super::faults::recovery_task::RecoveryTask;
use super::network::frames::Rounds;
use super::raft_task::RaftTask;
use super::raft_thread::RaftThread;
use super::replicas::closed_timestamps::ClosedTimestamp;
use super::shared::{NO_RANGE, Shared};
use super::start::{StoreParts, assemble};
use super::{ReplicaHandle, Result, StoreOptions};
use crate::snapshot::{DeliveryDone, StagedSnapshot};
use crate::transport::{FrameHeader, Inbound};
use rangedb_mvcc::state::HistoryFloor;
use rangedb_proto::internal::v1::RangeNotice;
use rangedb_replica::support::{SupportEpoch, SupportTable};
use rangedb_replica::{Input, Replica};
use rangedb_service::memory::Reservation;
use rangedb_types::{RangeDescriptor, RangeId, ReplicaId, Timestamp};
use std::sync::Arc;

pub(crate) use super::disk::load::load_all as load_replicas;
pub(crate) use super::disk::range_state::load_all as load_states;

/// A store that does nothing until one of its steps is executed.
pub(crate) struct SimStore {
    shared: Arc<Shared>,
    pairs: Vec<(RaftThread, ApplyThread)>,
    pub rounds: Rounds,
}

impl SimStore {
    pub fn open(options: StoreOptions) -> Result<Self> {
        let StoreParts { shared, pairs } = assemble(options)?;
        let rounds = Rounds::new(Arc::clone(&shared), pairs.iter().map(|it| it.0.steps.clone()));
        Ok(Self { shared, pairs, rounds })
    }

    /// The number of pairs of a Raft thread and an apply thread.
    pub fn pairs(&self) -> usize {
        self.pairs.len()
    }

    /// A Raft thread handles up to `tasks_max` tasks and processes the ready replicas. False if there was nothing to
    /// do.
    pub fn run_raft_thread(&mut self, pair: usize, tasks_max: u64) -> Result<bool> {
        let raft_thread = &mut self.pairs[pair].0;
        raft_thread.steps.step();
        let mut worked = !raft_thread.check_ready.is_empty();
        for _ in 0..tasks_max {
            let Some(task) = raft_thread.inbox.take() else { break };
            raft_thread.handle(task)?;
            worked = true;
        }
        raft_thread.remove_rejoined()?;
        raft_thread.process_ready(self.shared.clock.now())?;
        Ok(worked)
    }

    pub fn tick(&mut self, pair: usize) {
        self.pairs[pair].0.tick(self.shared.clock.now());
    }

    /// An apply thread handles up to `tasks_max` tasks as one batch. False if there was nothing to do.
    pub fn run_apply_thread(&mut self, pair: usize, tasks_max: u64) -> Result<bool> {
        let thread = &mut self.pairs[pair].1;
        let mut worked = false;
        for _ in 0..tasks_max {
            let Some(task) = thread.tasks.take() else { break };
            thread.handle(task)?;
            worked = true;
        }
        thread.write()?;
        thread.hand_over_frozen_ranges()?;
        Ok(worked)
    }

    /// Runs one round of log compaction.
    pub fn compact_logs(&self) -> Result<()> {
        log_compaction::compact_logs(&self.shared)
    }

    /// The ranges that the next round of log compaction visits.
    pub fn ranges_to_compact(&self) -> Vec<RangeId> {
        let mut ranges = self.shared.applied_ranges.lock().clone();
        ranges.extend(self.pairs.iter().flat_map(|(thread, _)| thread.retaining.keys()));
        ranges.into_iter().collect()
    }

    pub fn input(&self, range_id: RangeId, input: Input) {
        self.shared.send(range_id, RaftTask::Replica { range_id, input });
    }

    pub fn recover(&self, range_id: RangeId, task: RecoveryTask) {
        self.shared.send(range_id, RaftTask::Recovery(task));
    }

    pub fn recover_remainder(&self, range: RangeDescriptor) {
        let (floor, done) = (HistoryFloor(Timestamp(1)), tokio::sync::oneshot::channel().0);
        self.shared.apply(NO_RANGE, ApplyTask::RecoverRemainder(Box::new(range), floor, done));
    }

    pub fn discard_remainders(&self, newer: RangeDescriptor) {
        self.shared.apply(NO_RANGE, ApplyTask::DiscardRemainders(Box::new(newer)));
    }

    pub fn recovery_point(&self, range_id: RangeId) -> Option<ClosedTimestamp> {
        self.shared.recovery_points.get(range_id)
    }

    pub fn support(&self) -> &SupportTable {
        &self.shared.support
    }

    pub fn receive_header(&self, header: &FrameHeader) -> Option<SupportEpoch> {
        self.shared.receive_header(header)
    }

    pub fn receive_notices(&self, notices: Vec<RangeNotice>) {
        self.shared.receive_notices(notices);
    }

    pub fn deliver(&self, message: Inbound) {
        let (range_id, memory) = (message.range_id, Reservation::default());
        self.shared.send(range_id, RaftTask::Inbound { inbound: Box::new(message), memory });
    }

    pub fn offer_snapshot(
        &self,
        range: RangeDescriptor,
        to_replica: ReplicaId,
        done: DeliveryDone,
    ) {
        let range = Box::new(range);
        self.shared.send(range.range_id, RaftTask::Offered { range, to_replica, done });
    }

    pub fn deliver_snapshot(&self, staged: StagedSnapshot, done: DeliveryDone) {
        let staged = Box::new(staged);
        self.shared.send(staged.descriptor.range_id, RaftTask::Staged { staged, done });
    }

    /// Removes a replica as if placement had confirmed that its range was merged away.
    pub fn confirm_merged_away(&self, range_id: RangeId) {
        let Some(handle) = self.handle(range_id) else { return };
        let mut newer = (*handle.descriptor()).clone();
        (newer.range_id, newer.epoch.version) = (RangeId(u64::MAX), u64::MAX);
        self.confirm_removal(range_id, newer);
    }

    /// Replicas that other nodes report as removed (true), or that have no leader (false).
    pub fn take_removal_candidates(&self) -> Vec<(Arc<ReplicaHandle>, bool)> {
        let candidates = &self.shared.removal_candidates;
        let reported = candidates.take().into_iter().map(|range_id| (range_id, true));
        reported
            .chain(candidates.take_leaderless().into_iter().map(|range_id| (range_id, false)))
            .filter_map(|(range_id, is_reported)| Some((self.handle(range_id)?, is_reported)))
            .collect()
    }

    /// Passes on the range that contains the first key of a removal candidate according to placement.
    pub fn confirm_removal(&self, range_id: RangeId, newer: RangeDescriptor) {
        self.shared.send(range_id, RaftTask::RemovalConfirmed { range_id, newer: Box::new(newer) });
    }

    pub fn bootstrap(&self, descriptor: RangeDescriptor) {
        let done = Box::new(|result: Result<()>| result.expect("the first range is made"));
        self.shared.send(descriptor.range_id, RaftTask::Bootstrap { descriptor, done });
    }

    /// The handles of the initialised replicas.
    pub fn handles(&self) -> Vec<Arc<ReplicaHandle>> {
        self.shared.registry.read().handles().map(Arc::clone).collect()
    }

    pub fn handle(&self, range_id: RangeId) -> Option<Arc<ReplicaHandle>> {
        self.shared.registry.read().get(range_id).map(Arc::clone)
    }

    /// Returns a function that finds the handle of a range's replica. The function does not borrow the store, so the
    /// simulation can call it while a step of a thread is running.
    pub fn handle_lookup(
        &self,
    ) -> impl Fn(RangeId) -> Option<Arc<ReplicaHandle>> + Send + Sync + use<> {
        let shared = Arc::downgrade(&self.shared);
        move |range_id| {
            let shared = shared.upgrade()?;
            shared.registry.read().get(range_id).map(Arc::clone)
        }
    }

    pub fn halted(&self) -> Vec<super::HaltedReplica> {
        self.shared.halted.list()
    }

    /// How often the Raft thread has called `Replica::ready` for a range.
    pub fn ready_calls(&self, range_id: RangeId) -> u64 {
        let drivers = self.pairs.iter().filter_map(|(thread, _)| thread.replicas.get(&range_id));
        drivers.map(|driver| driver.ready_calls).sum()
    }

    /// The cores of all replicas, initialised or not.
    pub fn cores(&self) -> impl Iterator<Item = (RangeId, &Replica)> {
        let driver = self.pairs.iter().flat_map(|(raft_thread, _)| &raft_thread.replicas);
        driver.map(|(range_id, driver)| (*range_id, &driver.core))
    }
}
