//! The settings of the store.

use rangedb_replica::ReplicaOptions;
use std::time::Duration;

/// Settings of the store.
#[derive(Clone, Debug)]
pub struct StoreSettings {
    pub replica: ReplicaOptions,
    /// Number of Raft threads. Each syncs the log on its own; one is enough for a small machine.
    pub raft_threads: usize,
    /// Maximum bytes of committed entries, of all replicas, that wait for the apply threads.
    pub apply_queue_bytes: u64,
    /// Maximum bytes of messages from other nodes that wait for one Raft thread; a message that does not fit is
    /// dropped, and Raft sends it again.
    pub inbox_bytes: u64,
    /// Maximum bytes that the logs of all ranges may retain for followers that are away.
    pub retain_total_bytes: u64,
    /// The same as a number of entries, which limits the memory of the log's index.
    pub retain_total_entries: u64,
    /// The size of the log files above which a purge rewrites old entries.
    pub log_purge_bytes: u64,
    /// Time between two rounds of log compaction.
    pub log_compaction_interval: Duration,
    /// The consecutive dead keys that a scan records as a run.
    pub dead_run_keys_min: usize,
    /// The memory for the fences of all replicas.
    pub fence_bytes: usize,
}

impl Default for StoreSettings {
    fn default() -> Self {
        Self {
            replica: ReplicaOptions::default(),
            raft_threads: 1,
            apply_queue_bytes: 64 << 20,
            inbox_bytes: 64 << 20,
            retain_total_bytes: 0,
            retain_total_entries: 1 << 20,
            log_purge_bytes: rangedb_raft_log::RaftLogSettings::default().purge_threshold.0,
            log_compaction_interval: Duration::from_secs(1),
            dead_run_keys_min: rangedb_mvcc::DEAD_RUN_KEYS_MIN,
            fence_bytes: 64 << 20,
        }
    }
}
