//! Reads the statistics of RocksDB. Owns: the names of its properties and tickers.

use super::RocksEngine;
use crate::{EngineStats, Family};
use rocksdb::Options;
use rocksdb::statistics::{StatsLevel, Ticker};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Enables counters. Timers and histograms stay off, because they slow down every read.
pub(super) fn enable(options: &mut Options) {
    options.enable_statistics();
    options.set_statistics_level(StatsLevel::ExceptHistogramOrTimers);
}

impl RocksEngine {
    pub(super) fn read_stats(&self) -> EngineStats {
        // Properties of the whole database are the same for every family.
        let whole = |name: &str| self.property(Family::Meta, name);
        let each = |name: &str| Family::ALL.map(|family| self.property(family, name)).into_iter();
        let counted = |ticker| self.counters.get_ticker_count(ticker);
        EngineStats {
            stalled: Duration::from_micros(counted(Ticker::StallMicros)),
            is_stalling: whole("rocksdb.is-write-stopped") > 0
                || whole("rocksdb.actual-delayed-write-rate") > 0,
            pending_compaction_bytes: each("rocksdb.estimate-pending-compaction-bytes").sum(),
            running_compactions: whole("rocksdb.num-running-compactions"),
            running_flushes: whole("rocksdb.num-running-flushes"),
            level0_files: each("rocksdb.num-files-at-level0").max().unwrap_or_default(),
            memtable_bytes: each("rocksdb.cur-size-all-mem-tables").sum(),
            // Besides the immutable tables, each family has one mutable table.
            memtables: each("rocksdb.num-immutable-mem-table").map(|immutable| immutable + 1).sum(),
            block_cache_bytes: whole("rocksdb.block-cache-usage"),
            block_cache_hits: counted(Ticker::BlockCacheHit),
            block_cache_misses: counted(Ticker::BlockCacheMiss),
            version_cache_bytes: self.database.versions().bytes() as u64,
            ingested_run_bytes: self.ingested_run_bytes.load(Ordering::Relaxed),
            iterator_moves: [Ticker::NumberDbSeek, Ticker::NumberDbNext, Ticker::NumberDbPrev]
                .into_iter()
                .map(counted)
                .sum(),
        }
    }
}
