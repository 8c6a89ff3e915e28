//! Gives the ranges of this node to other leaders while its threads are stalled (`docs/internals/storage-node.md`).
//!
//! Invariants: time counts in checks, not by a clock, so a process that is paused or gets no processor does not take
//! itself for stalled; a thread that waits for disk space is not stalled (`docs/internals/disk-states.md`).

use crate::execution::read::ReadPool;
use rangedb_engine::Engine;
use rangedb_host::Periodic;
use rangedb_multiraft::store::Store;
use rangedb_multiraft::transport::Outbox;
use rangedb_raft_log::RaftLog;
use rangedb_types::DiskState;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

pub const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Heartbeats pause after this time without progress, or after one and a half election timeouts if that is longer.
/// While the other nodes are slow too, they pause later. After twice the time, the node is stalled in any case.
const PAUSE_AFTER_MIN: Duration = Duration::from_millis(1500);
/// Pause between two rounds of transfers, each of which visits every range.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(1);
/// A stall that lasts this long is logged as a warning.
const WARNED_AFTER: Duration = Duration::from_secs(30);

/// A thread, or a pool of threads, that requests depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WatchedThread {
    Raft(usize),
    Apply(usize),
    Reads,
}

impl fmt::Display for WatchedThread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Raft(index) => write!(f, "the thread raft-{index}"),
            Self::Apply(index) => write!(f, "the thread apply-{index}"),
            Self::Reads => f.write_str("the pool of read threads"),
        }
    }
}

/// The thread that has made no progress for the longest time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stall {
    pub thread: WatchedThread,
    pub length: Duration,
}

/// For each thread, in their order, its last count of steps, and for how long that has not changed.
#[derive(Default)]
struct ProgressHistory(Vec<(WatchedThread, Option<u64>, Duration)>);

impl ProgressHistory {
    /// Records one check, and returns the time without progress. `None`: the thread need not make progress now.
    fn record(&mut self, thread: WatchedThread, steps: Option<u64>) -> Duration {
        let at = self.0.partition_point(|(known, ..)| *known < thread);
        if self.0.get(at).is_none_or(|(known, ..)| *known != thread) {
            self.0.insert(at, (thread, None, Duration::ZERO));
        }
        let (_, before, length) = &mut self.0[at];
        let is_unchanged = steps.is_some() && steps == *before;
        *length = if is_unchanged { *length + CHECK_INTERVAL } else { Duration::ZERO };
        *before = steps;
        *length
    }

    fn stalls(&self, length_min: Duration) -> impl Iterator<Item = Stall> {
        let all = self.0.iter().map(|&(thread, _, length)| Stall { thread, length });
        all.filter(move |stall| stall.length >= length_min)
    }
}

/// Checks the progress of the threads.
pub struct Watchdog {
    store: Store,
    engine: Arc<dyn Engine>,
    log: Arc<dyn RaftLog>,
    pool: Arc<ReadPool>,
    outbox: Arc<Outbox>,
    /// `Some` while the node is stalled.
    pub stall: watch::Sender<Option<Stall>>,
    history: ProgressHistory,
    until_transfer: Duration,
}

impl Periodic for Watchdog {
    async fn round(&mut self) {
        let earliest = PAUSE_AFTER_MIN.max(self.store.election_timeout() * 3 / 2);
        let is_log_full = self.log.is_waiting_for_space();
        let pause_after =
            if is_log_full { earliest } else { earliest.max(self.store.tolerated_stall()) };
        self.record_progress(pause_after);
        let counts = |it: &Stall| !(is_log_full && matches!(it.thread, WatchedThread::Raft(_)));
        let longest = self.history.stalls(pause_after).filter(counts).max_by_key(|it| it.length);
        self.outbox.set_heartbeats_paused(is_log_full || longest.is_some());
        let stall = longest.filter(|stall| stall.length >= 2 * earliest);
        self.publish(stall);
        self.until_transfer = self.until_transfer.saturating_sub(CHECK_INTERVAL);
        if stall.is_some() && self.until_transfer.is_zero() {
            self.until_transfer = TRANSFER_INTERVAL;
            self.store.transfer_leaders_from_stalled_node();
        }
    }
}

impl Watchdog {
    pub fn new(
        store: Store,
        engine: Arc<dyn Engine>,
        log: Arc<dyn RaftLog>,
        pool: Arc<ReadPool>,
        outbox: Arc<Outbox>,
    ) -> Self {
        let (stall, history) = (watch::Sender::new(None), ProgressHistory::default());
        Self { store, engine, log, pool, outbox, stall, history, until_transfer: Duration::ZERO }
    }

    fn record_progress(&mut self, pause_after: Duration) {
        let history = &mut self.history;
        // RocksDB also holds writes back when its compactions have no space.
        let is_disk_full = self.store.own_disk().state() >= DiskState::Full;
        let retries = self.engine.full_disk_retries();
        for (index, (raft, apply)) in self.store.thread_steps().into_iter().enumerate() {
            let length = history.record(WatchedThread::Raft(index), Some(raft));
            // Also while it waits for disk space: then too, other nodes take over.
            self.store.set_raft_thread_stalled(index, length >= pause_after);
            let apply = (!is_disk_full).then_some(apply.wrapping_add(retries));
            history.record(WatchedThread::Apply(index), apply);
        }
        history.record(WatchedThread::Reads, self.pool.progress());
    }

    fn publish(&self, stall: Option<Stall>) {
        let before = *self.stall.borrow();
        match (before, stall) {
            (None, None) => return,
            (None, Some(Stall { thread, .. })) => {
                tracing::info!(%thread, "a thread makes no progress; other nodes take over the ranges");
            }
            (Some(before), Some(Stall { thread, length })) => {
                if before.length < WARNED_AFTER && length >= WARNED_AFTER {
                    tracing::warn!(%thread, "a thread still makes no progress; check the disk, or restart the node");
                }
            }
            (Some(Stall { thread, length }), None) => {
                tracing::info!(%thread, seconds = length.as_secs(), "a stalled thread continues");
            }
        }
        self.stall.send_replace(stall);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_thread_that_should_move_and_does_not_is_stalled() {
        let mut history = ProgressHistory::default();
        for check in 0..=40 {
            history.record(WatchedThread::Raft(0), Some(check / 10));
            history.record(WatchedThread::Apply(0), Some(7));
            history.record(WatchedThread::Reads, None);
        }
        let stalled = Stall { thread: WatchedThread::Apply(0), length: 40 * CHECK_INTERVAL };
        assert_eq!(history.stalls(PAUSE_AFTER_MIN).collect::<Vec<_>>(), [stalled]);
        history.record(WatchedThread::Apply(0), Some(8));
        assert_eq!(history.stalls(PAUSE_AFTER_MIN).next(), None);
    }
}
