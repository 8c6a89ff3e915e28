//! Limits and estimates the size of compactions, whose output needs disk space until their input is deleted.
//!
//! A compaction of level 0 takes that whole level and the base level. Any other takes one file and those that it
//! overlaps in the next level; RocksDB cuts files so that this stays below `max_compaction_bytes`, and may add more
//! files up to twice that size.

use super::RocksEngine;
use crate::{Family, Result};
use std::sync::atomic::Ordering;

/// The families that hold nearly all data.
const LARGE_FAMILIES: [Family; 2] = [Family::Data, Family::Write];
/// The defaults of RocksDB, which apply without a limit.
const FILE_BYTES_MAX: u64 = 64 << 20;
const BASE_LEVEL_BYTES_MAX: u64 = 256 << 20;
pub(super) const COMPACTION_BYTES_MAX: u64 = 25 * FILE_BYTES_MAX;
/// With smaller compactions, their fixed costs would dominate.
const COMPACTION_BYTES_MIN: u64 = 8 << 20;
/// With fewer files, much of a compaction would be the parts of its first and last file that need no change.
const FILES_PER_COMPACTION: u64 = 8;

/// The number of files at which level 0 is compacted, without a limit. Long values are read only by their whole keys,
/// for which the filters skip most files. So their family collects more, and its base level is rewritten half as often.
pub(super) const fn level0_files_max(family: Family) -> u8 {
    if matches!(family, Family::Data) { 8 } else { 4 }
}

impl RocksEngine {
    /// RocksDB keeps a quarter of the background jobs for flushes, and at least one.
    fn compaction_threads(&self) -> u64 {
        let jobs = u64::from(self.tuning.settings().background_jobs.max(2));
        jobs - (jobs / 4).max(1)
    }

    pub(super) fn set_compaction_limit(&self, total_bytes: u64) -> Result<()> {
        self.compactions_total_bytes.store(total_bytes, Ordering::Relaxed);
        let bytes = total_bytes / self.compaction_threads() / 2;
        let bytes = bytes.clamp(COMPACTION_BYTES_MIN, COMPACTION_BYTES_MAX);
        let present = self.compaction_bytes_max.load(Ordering::Relaxed);
        // RocksDB writes a file for every change of its options.
        let is_close = bytes.abs_diff(present) < present / 4 && bytes != COMPACTION_BYTES_MAX;
        if bytes == present || is_close {
            return Ok(());
        }
        let level0_files = bytes / self.tuning.settings().write_buffer_bytes;
        for family in LARGE_FAMILIES {
            let level0_files = level0_files.clamp(2, level0_files_max(family).into());
            let values = [
                ("max_compaction_bytes", bytes),
                ("target_file_size_base", (bytes / FILES_PER_COMPACTION).min(FILE_BYTES_MAX)),
                ("max_bytes_for_level_base", bytes.min(BASE_LEVEL_BYTES_MAX)),
                ("level0_file_num_compaction_trigger", level0_files),
            ];
            let values = values.map(|(name, value)| (name, value.to_string()));
            let values = values.each_ref().map(|(name, value)| (*name, value.as_str()));
            let changed = self.database.db().set_options_cf(self.database.handle(family), &values);
            changed.map_err(self.database.errors())?;
        }
        self.compaction_bytes_max.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    pub(super) fn estimate_compaction_bytes(&self) -> u64 {
        let (mut level0_bytes, mut live_bytes) = (0, 0);
        for family in LARGE_FAMILIES {
            let handle = self.database.handle(family);
            let levels = self.database.db().property_value_cf(handle, "rocksdb.levelstats");
            let base_level = self.property(family, "rocksdb.base-level");
            level0_bytes +=
                bytes_until_level(&levels.ok().flatten().unwrap_or_default(), base_level);
            live_bytes += self.property(family, "rocksdb.live-sst-files-size");
        }
        let each_bytes = 2 * self.compaction_bytes_max.load(Ordering::Relaxed);
        // Compactions of the minimum size on all threads may exceed the limit. They count only while they run.
        let within_limit = self.compactions_total_bytes.load(Ordering::Relaxed) / each_bytes;
        let running = self.property(Family::Meta, "rocksdb.num-running-compactions");
        let others = within_limit.max(running).clamp(1, self.compaction_threads()) - 1;
        (level0_bytes.max(each_bytes) + others * each_bytes).min(live_bytes)
    }
}

/// The size of the levels from 0 to `last`, from RocksDB's table of levels, numbers of files and sizes in MiB.
fn bytes_until_level(table: &str, last: u64) -> u64 {
    let bytes = |line: &str| {
        let mut numbers = line.split_whitespace().map(|number| number.parse::<u64>().ok());
        let (level, mebibytes) = (numbers.next()??, numbers.nth(1)??);
        (level <= last).then_some(mebibytes << 20)
    };
    table.lines().filter_map(bytes).sum()
}
