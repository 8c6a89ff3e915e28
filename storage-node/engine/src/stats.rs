//! The statistics of an engine.

use std::time::Duration;

/// Counters since the engine was opened, and current values. An engine without statistics returns zeros.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// The total time of write stalls, in which writes waited for flushes or compactions.
    pub stalled: Duration,
    /// Writes are currently delayed or stopped.
    pub is_stalling: bool,
    /// How far flushes and compactions are behind: 0 while they keep up, and 100 shortly before a stall.
    pub backlog_percent: u64,
    /// The number of bytes that compactions have to rewrite until every level has its target size.
    pub pending_compaction_bytes: u64,
    pub running_compactions: u64,
    pub running_flushes: u64,
    /// The number of level 0 files of the family that has most of them. Too many stall writes.
    pub level0_files: u64,
    pub memtable_bytes: u64,
    pub memtables: u64,
    pub block_cache_bytes: u64,
    pub block_cache_hits: u64,
    pub block_cache_misses: u64,
    /// The memory of the cached newest versions.
    pub version_cache_bytes: u64,
    /// The keys and values of batches that were ingested as table files.
    pub ingested_run_bytes: u64,
    /// Seeks and steps of iterators that have ended.
    pub iterator_moves: u64,
}
