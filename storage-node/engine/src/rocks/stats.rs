//! Reads the statistics of RocksDB from its properties and tickers.

use super::RocksEngine;
use super::compaction_size::level0_files_max;
use crate::{EngineStats, Family};
use rocksdb::Options;
use rocksdb::statistics::{StatsLevel, Ticker};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The backlog is 100 % at so many files. RocksDB delays writes from 20 on.
const LEVEL0_FILES_HIGH: u64 = 16;
/// The backlog grows from 0 to 100 % between these. RocksDB delays writes from 64 GiB on.
const PENDING_BYTES_LOW: u64 = 2 << 30;
const PENDING_BYTES_HIGH: u64 = 32 << 30;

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
        let families = Family::ALL.map(|family| FamilyBacklog {
            family,
            level0_files: self.property(family, "rocksdb.num-files-at-level0"),
            unflushed_buffers: self.property(family, "rocksdb.num-immutable-mem-table"),
            pending_bytes: self.property(family, "rocksdb.estimate-pending-compaction-bytes"),
        });
        EngineStats {
            stalled: Duration::from_micros(counted(Ticker::StallMicros)),
            is_stalling: whole("rocksdb.is-write-stopped") > 0
                || whole("rocksdb.actual-delayed-write-rate") > 0,
            backlog_percent: families.iter().map(FamilyBacklog::percent).max().unwrap_or_default(),
            pending_compaction_bytes: families.iter().map(|it| it.pending_bytes).sum(),
            running_compactions: whole("rocksdb.num-running-compactions"),
            running_flushes: whole("rocksdb.num-running-flushes"),
            level0_files: families.iter().map(|it| it.level0_files).max().unwrap_or_default(),
            memtable_bytes: each("rocksdb.cur-size-all-mem-tables").sum(),
            // Besides the immutable tables, each family has one mutable table.
            memtables: families.iter().map(|it| it.unflushed_buffers + 1).sum(),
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

/// The three figures of a family for which RocksDB stalls all writes.
struct FamilyBacklog {
    family: Family,
    level0_files: u64,
    unflushed_buffers: u64,
    pending_bytes: u64,
}

impl FamilyBacklog {
    fn percent(&self) -> u64 {
        let between =
            |value: u64, low: u64, high: u64| (value.clamp(low, high) - low) * 100 / (high - low);
        // Fewer files start no compaction, so waiting would not remove them.
        let files_low = u64::from(level0_files_max(self.family));
        let by_files = between(self.level0_files, files_low, LEVEL0_FILES_HIGH);
        // RocksDB delays writes at the third full buffer.
        let by_buffers = match self.unflushed_buffers {
            0 => 0,
            1 => 25,
            _ => 100,
        };
        by_files.max(by_buffers).max(between(
            self.pending_bytes,
            PENDING_BYTES_LOW,
            PENDING_BYTES_HIGH,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backlog_is_zero_at_rest_and_full_before_each_kind_of_stall() {
        for family in Family::ALL {
            let percent = |level0_files, unflushed_buffers, pending_bytes| {
                FamilyBacklog { family, level0_files, unflushed_buffers, pending_bytes }.percent()
            };
            assert_eq!(percent(u64::from(level0_files_max(family)), 0, 0), 0);
            assert!((1..100).contains(&percent(12, 1, 6 << 30)));
            assert_eq!([percent(17, 0, 0), percent(0, 2, 0), percent(0, 0, 40 << 30)], [100; 3]);
        }
    }
}
