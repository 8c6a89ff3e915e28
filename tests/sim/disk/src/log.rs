//! A node's Raft logs. A change that the real store refuses is a bug of its caller, and panics here.

use crate::store::{Contents, Store};
use parking_lot::Mutex;
use raft::eraftpb::Entry;
use rangedb_engine::Durability;
use rangedb_raft_log::memory::MemoryLog;
use rangedb_raft_log::{LogChange, LogError, LogState, LogWrite, RaftLog};
use rangedb_sim_world::{now, random};
use rangedb_types::ReplicaId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The size on disk is estimated from the number of entries.
const ENTRY_BYTES: u64 = 128;
/// One in so many purges finds that a replica keeps an old file.
const PURGES_PER_REQUEST: u64 = 50;

pub(crate) type Logs = BTreeMap<ReplicaId, MemoryLog>;

impl Contents for Logs {
    type Write = LogWrite;

    fn apply(&mut self, write: &LogWrite) {
        for change in &write.changes {
            match change {
                LogChange::Remove { replica_id } => drop(self.remove(replica_id)),
                LogChange::Truncate { replica_id, position } => {
                    let state = self.get(replica_id).map(MemoryLog::state).unwrap_or_default();
                    assert!(position.index <= state.last_index, "a truncation beyond the log");
                    if position.index > state.truncated.index {
                        self.entry(*replica_id).or_default().change(change);
                    }
                }
                LogChange::Append { entries, .. } if entries.is_empty() => {}
                LogChange::Append { replica_id, .. }
                | LogChange::SetHardState { replica_id, .. }
                | LogChange::ResetTo { replica_id, .. } => {
                    self.entry(*replica_id).or_default().change(change);
                }
            }
        }
    }
}

pub(crate) struct DiskLog {
    store: Arc<Store<Logs>>,
    sync_times: Mutex<Vec<Duration>>,
    /// Since the last purge. Files become old only while the log grows.
    has_grown: AtomicBool,
}

impl DiskLog {
    pub fn open(store: &Arc<Store<Logs>>) -> Arc<dyn RaftLog> {
        Arc::new(Self {
            store: Arc::clone(store),
            sync_times: Mutex::default(),
            has_grown: AtomicBool::default(),
        })
    }
}

impl RaftLog for DiskLog {
    fn write(&self, batch: LogWrite, sync: bool) -> Result<(), LogError> {
        self.has_grown.fetch_or(!batch.is_empty(), Ordering::Relaxed);
        if sync {
            let began = now();
            self.store.write(batch, Durability::Synced);
            self.sync_times.lock().push(now() - began);
        } else if !batch.is_empty() {
            self.store.write(batch, Durability::Buffered);
        }
        Ok(())
    }

    fn load(&self, replica_id: ReplicaId) -> Result<Option<LogState>, LogError> {
        Ok(self.store.read(|logs| logs.get(&replica_id).map(MemoryLog::state)))
    }

    fn entries(
        &self,
        replica_id: ReplicaId,
        low: u64,
        high: u64,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, LogError> {
        let LogState { truncated, last_index, .. } = self.load(replica_id)?.unwrap_or_default();
        if low <= truncated.index {
            return Err(LogError::Truncated { replica_id, index: low });
        }
        if high > last_index + 1 {
            return Err(LogError::Damaged {
                replica_id,
                detail: format!("it ends at {last_index}"),
            });
        }
        let found = self.store.read(|logs| Some(logs.get(&replica_id)?.entries(low, high)));
        let mut entries = found.unwrap_or_default();
        raft::util::limit_size(&mut entries, Some(bytes_max));
        Ok(entries)
    }

    fn replicas(&self) -> Vec<ReplicaId> {
        self.store.read(|logs| logs.keys().copied().collect())
    }

    /// The real purge also syncs. The trait does not promise it, so this one leaves more for a power cut to lose, except
    /// on a disk where the time of that sync matters.
    fn purge(&self) -> Result<Vec<ReplicaId>, LogError> {
        if self.store.device.delays_all_syncs() && self.store.has_unsynced_writes() {
            self.store.write(LogWrite::default(), Durability::Synced);
        }
        let has_grown = self.has_grown.swap(false, Ordering::Relaxed);
        Ok(self
            .replicas()
            .into_iter()
            .filter(|_| has_grown && random::one_in(PURGES_PER_REQUEST))
            .collect())
    }

    fn size_bytes(&self) -> u64 {
        let bytes =
            |log: &MemoryLog| (log.last_index() - log.state().truncated.index) * ENTRY_BYTES;
        self.store.read(|logs| logs.values().map(bytes).sum())
    }

    fn is_waiting_for_space(&self) -> bool {
        self.store.space_waits().waiting > 0
    }

    fn take_mean_sync_time(&self) -> Option<Duration> {
        let times = std::mem::take(&mut *self.sync_times.lock());
        times.iter().sum::<Duration>().checked_div(times.len() as u32)
    }
}
