//! Compacts the Raft logs so that they stay within their budget.
//!
//! A log is only truncated up to an index that is applied and durable in the data engine: the applied indexes are read
//! first, then the data engine's write-ahead log is synced, then the logs are truncated. A round visits only ranges
//! that have applied entries since the last one, that hold old files, or that retain entries for a follower.
//!
//! All logs share the files of raft-engine, whose *purge* frees the oldest files. If a log has 32 entries in those
//! files, the purge asks for its truncation. If it has fewer, the purge copies them to a new file, however large they
//! are. To avoid writing bulk data twice, large logs are truncated before such a purge.

use super::retention;
use crate::store::raft_task::RaftTask;
use crate::store::shared::Shared;
use crate::store::{IdMap, IdSet, Result, StoreError, thread_index};
use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use rangedb_host::thread::{JoinHandle, receive_within};
use rangedb_types::{DiskState, RangeId, ReplicaId};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How many times more often the logs are compacted while the disk is nearly full: the entries between two rounds
/// occupy disk space.
const ROUNDS_WHEN_TIGHT: u32 = 10;
/// Writes wait behind the syncs of a compaction round. So on a slow disk the pause after a round is this many times as
/// long as the round took.
const PAUSE_FACTOR: u32 = 3;
/// The longest pause that a slow disk causes between two compaction rounds.
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// How long a purge waits for a Raft thread to truncate its logs. The wait is limited because that thread may itself be
/// waiting for the disk space that the purge frees.
const CUT_WAIT_MAX: Duration = Duration::from_secs(1);

/// The thread that compacts the logs.
pub struct LogCompaction {
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

impl LogCompaction {
    pub fn start(shared: Arc<Shared>) -> Result<Self, std::io::Error> {
        let (stop, stopped) = bounded::<()>(1);
        let thread = rangedb_host::spawn_thread("log-compaction", move || {
            let (mut took, mut bytes_after_purge) = (Duration::ZERO, 0);
            while receive_within(&stopped, interval(&shared, took))
                == Err(RecvTimeoutError::Timeout)
            {
                let began = shared.clock.now();
                if let Err(error) = run_round(&shared, &mut bytes_after_purge) {
                    shared.fail(error.to_string());
                    return;
                }
                took = shared.clock.now().since(began);
            }
        })?;
        Ok(Self { stop, thread })
    }

    /// Stops the thread and waits for it.
    pub fn stop(self) {
        drop(self.stop);
        if self.thread.join().is_err() {
            tracing::error!("the log compaction thread panicked");
        }
    }
}

/// The pause after a round that `took` this long.
fn interval(shared: &Shared, took: Duration) -> Duration {
    let usual = shared.settings.log_compaction_interval;
    if shared.peers.own_disk().state() >= DiskState::Tight {
        usual / ROUNDS_WHEN_TIGHT
    } else {
        usual.max((took * PAUSE_FACTOR).min(PAUSE_MAX))
    }
}

/// Runs one round of compaction. `bytes_after_purge` is the size of the log files after the last purge. Large logs are
/// truncated first only if the files have grown since, because otherwise the purge has nothing new to rewrite.
fn run_round(shared: &Shared, bytes_after_purge: &mut u64) -> Result<()> {
    let files_bytes = shared.log.size_bytes();
    if files_bytes > shared.settings.log_purge_bytes.max(*bytes_after_purge) {
        let (reply, replies) = bounded(shared.raft_threads.len());
        request_truncations(shared, Vec::new(), Some(reply))?;
        let sizes =
            shared.raft_threads.iter().map_while(|_| receive_within(&replies, CUT_WAIT_MAX).ok());
        let live_bytes: u64 = sizes.sum();
        let disk = shared.peers.own_disk().state();
        if retention::postpones_purge(&shared.settings, disk, files_bytes, live_bytes) {
            return Ok(());
        }
    }
    compact_logs(shared)?;
    *bytes_after_purge = shared.log.size_bytes().min(files_bytes);
    Ok(())
}

pub(crate) fn compact_logs(shared: &Shared) -> Result<()> {
    let purged = shared.use_log(|| shared.log.purge())?;
    request_truncations(shared, purged, None)
}

fn request_truncations(
    shared: &Shared,
    force: Vec<ReplicaId>,
    before_purge: Option<Sender<u64>>,
) -> Result<()> {
    let force: Arc<IdSet<ReplicaId>> = Arc::new(force.into_iter().collect());
    // Entries that are applied while the indexes are read are handled in the next round.
    let changed = std::mem::take(&mut *shared.applied_ranges.lock());
    let only_revisits = changed.is_empty() && force.is_empty() && before_purge.is_none();
    let keeps_logs = shared.keeps_logs.swap(false, Ordering::Relaxed);
    if only_revisits && !keeps_logs {
        return Ok(());
    }
    let applied: IdMap<RangeId, u64> = {
        let registry = shared.registry.read();
        let all = (!force.is_empty()).then(|| registry.handles()).into_iter().flatten();
        let forced = all.filter(|handle| force.contains(&handle.replica_id()));
        let handles = changed.iter().filter_map(|range_id| registry.get(*range_id)).chain(forced);
        handles.map(|handle| (handle.range_id(), handle.applied_index())).collect()
    };
    let disk = shared.peers.own_disk().state();
    let keep_bytes = retention::retained_bytes_max(&shared.settings, disk, shared.log.size_bytes());
    let keep_bytes = keep_bytes / shared.raft_threads.len() as u64;
    // The Raft threads revisit a range with an index that an earlier round has made durable.
    if !only_revisits {
        shared.engine.sync_wal().map_err(StoreError::Sync)?;
    }
    let mut parts = vec![IdMap::default(); shared.raft_threads.len()];
    for (range_id, index) in &applied {
        parts[thread_index(*range_id, shared.raft_threads.len())].insert(*range_id, *index);
    }
    for (raft_thread, durable) in shared.raft_threads.iter().zip(parts) {
        let (force, before_purge) = (Arc::clone(&force), before_purge.clone());
        raft_thread.send(RaftTask::CompactLogs { durable, force, keep_bytes, before_purge });
    }
    Ok(())
}
