//! The disk space of a cache on one node, and what keeps it within its bound. Pure.
//!
//! A cache has spare space beyond its limit: for old versions, for removed ones that are not compacted yet, and for its
//! share of the files that all data of the node has in common. As that space fills, writes slow down, the retention
//! becomes shorter, and compactions run without a pause (`docs/develop/caching.md`).

use std::time::Duration;

/// How long replaced and evicted versions are kept, and how long if they need too much space.
pub(super) const RETENTION: Duration = Duration::from_secs(15);
const SHORT_RETENTION: Duration = Duration::from_secs(5);
/// The spare space equals the limit, but is at least this. Less would limit the write rate of small caches.
const SPARE_BYTES_MIN: u64 = 256 << 20;
/// A leader may fill the rest of the space in this time. The leaders on other nodes write to the same disk, and a
/// byte that is written needs two until it is compacted.
const FILL_SECONDS: u64 = 8;
/// The part of the spare space for the output of compactions, and for the engine's log.
const COMPACTION_PARTS: u64 = 3;
const LOG_PARTS: u64 = 12;
/// What the record of a version needs besides the key and the value.
const RECORD_BYTES: f64 = 48.0;
/// A compaction must free at least this.
const WASTE_BYTES_MIN: u64 = 4 << 20;

/// How much of its spare space a cache uses, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SpacePressure {
    Normal,
    /// More than half: ranges are compacted earlier and without a pause.
    High,
    /// All but a 32nd: ranges are compacted even if no waste is known.
    Full,
}

/// The sizes of a node, with all its data.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NodeSpace {
    /// Table files.
    pub file_bytes: u64,
    /// The engine's log. It counts twice, because it is deleted only after a flush has written as much.
    pub log_bytes: u64,
    /// The output of compactions.
    pub compaction_bytes: u64,
    /// The size at which the Raft log reuses its files.
    pub raft_log_bytes: u64,
}

/// The sizes of the replicas that one node has of a cache.
#[derive(Clone, Copy, Debug)]
pub(super) struct CacheSpace {
    /// The limit of the key space.
    pub bytes_max: u64,
    pub file_bytes: u64,
    /// Keys and values of all versions that are not removed, uncompressed.
    pub version_bytes: u64,
    /// The mean size of a key with its value; infinite if it is not known.
    pub entry_bytes: f64,
    pub node: NodeSpace,
}

impl CacheSpace {
    /// The size of the full cache without any garbage. With small entries it exceeds the limit, and slower writes would
    /// not change that. Evictions begin at 95 % of the limit.
    fn full_bytes(self) -> u64 {
        let stored_bytes = self.bytes_max as f64 * 0.95 * (1.0 + RECORD_BYTES / self.entry_bytes);
        self.bytes_max.max(stored_bytes as u64)
    }

    /// The part of the node's common files that counts for the cache: as much as it has of the table files. Other data
    /// therefore does not slow a cache down, and a small cache does not slow down the engine of a large node.
    fn share(self) -> f64 {
        self.file_bytes as f64 / self.node.file_bytes.max(self.file_bytes).max(1) as f64
    }

    fn share_of(self, bytes: u64) -> u64 {
        (bytes as f64 * self.share()) as u64
    }

    /// Without the Raft log, which has a fixed size. One that is too large for the cache does not stop its writes.
    fn spare_bytes(self) -> u64 {
        let spare_bytes = self.bytes_max.max(SPARE_BYTES_MIN);
        spare_bytes - self.share_of(self.node.raft_log_bytes).min(spare_bytes / 8 * 5)
    }

    fn bound_bytes(self) -> u64 {
        self.full_bytes().saturating_add(self.spare_bytes())
    }

    /// The space that is left when the next flush and the next compactions are about to end.
    fn free_bytes(self) -> u64 {
        let temporary_bytes = self.share_of(2 * self.node.log_bytes + self.node.compaction_bytes);
        self.bound_bytes().saturating_sub(self.file_bytes + temporary_bytes)
    }

    /// The size for the whole node at which the share of the cache is one of `parts` of the spare space.
    fn node_bytes_max(self, parts: u64) -> u64 {
        // Under a hold the cache may be far beyond its bound, and the engine must grow with it.
        let share = Self { file_bytes: self.file_bytes.min(self.bound_bytes()), ..self }.share();
        // Without a share the quotient is infinite, which becomes `u64::MAX`.
        ((self.spare_bytes() / parts) as f64 / share) as u64
    }

    pub(super) fn compaction_bytes_max(self) -> u64 {
        self.node_bytes_max(COMPACTION_PARTS)
    }

    pub(super) fn needs_flush(self) -> bool {
        self.node.log_bytes > self.node_bytes_max(LOG_PARTS)
    }

    pub(super) fn pressure(self) -> SpacePressure {
        match self.free_bytes() / (self.spare_bytes() / 32) {
            0 => SpacePressure::Full,
            1..16 => SpacePressure::High,
            _ => SpacePressure::Normal,
        }
    }

    /// The bytes a second that the ranges which this node leads may be written.
    pub(super) fn write_rate_max(self) -> u64 {
        self.free_bytes() / FILL_SECONDS
    }

    pub(super) fn retention(self) -> Duration {
        let kept_bytes = self.version_bytes.min(self.file_bytes + self.node.log_bytes);
        let is_much = kept_bytes.saturating_sub(self.full_bytes()) > self.spare_bytes() / 8;
        if is_much { SHORT_RETENTION } else { RETENTION }
    }
}

impl SpacePressure {
    /// How many bytes the compaction of a range may free; `None` if it is not worth it. The files are compressed, so
    /// there may be more.
    pub(super) fn wasted_bytes(self, file_bytes: u64, version_bytes: u64) -> Option<u64> {
        let waste_bytes = file_bytes.checked_sub(version_bytes)?;
        let part = if self == Self::Normal { 2 } else { 8 };
        (waste_bytes >= WASTE_BYTES_MIN.max(version_bytes / part)).then_some(waste_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::SpacePressure::{Full, High, Normal};
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A cache of 1 GiB that is alone on a node without logs.
    fn alone(files_mib: u64, versions_mib: u64) -> CacheSpace {
        let (file_bytes, version_bytes) = (files_mib * MIB, versions_mib * MIB);
        let node = NodeSpace { file_bytes, ..NodeSpace::default() };
        CacheSpace { bytes_max: 1024 * MIB, file_bytes, version_bytes, entry_bytes: 1024.0, node }
    }

    /// The same with common files, on a node with `node_mib` of table files.
    fn with_common_files(node_mib: u64) -> CacheSpace {
        let [file_bytes, log_bytes, compaction_bytes, raft_log_bytes] =
            [node_mib, 64, 256, 256].map(|it| it * MIB);
        let node = NodeSpace { file_bytes, log_bytes, compaction_bytes, raft_log_bytes };
        CacheSpace { node, ..alone(1024, 0) }
    }

    #[test]
    fn writes_slow_down_before_the_files_reach_twice_the_limit() {
        let rates = [1024, 2016, 2048, 4096].map(|files| alone(files, 0).write_rate_max() / MIB);
        assert_eq!(rates, [128, 4, 0, 0]);
        let pressures = [1000, 1536, 1537, 2016, 2017].map(|files| alone(files, 0).pressure());
        assert_eq!(pressures, [Normal, Normal, High, High, Full]);
        assert_eq!(CacheSpace { bytes_max: MIB, ..alone(100, 100) }.pressure(), Normal);
    }

    #[test]
    fn the_records_of_small_entries_do_not_stop_writes() {
        let full = CacheSpace { entry_bytes: 48.0, ..alone(1946, 1946) };
        assert_eq!((full.write_rate_max() / MIB, full.retention()), (127, RETENTION));
    }

    #[test]
    fn common_files_count_by_the_share_of_the_table_files() {
        assert_eq!(with_common_files(1024).free_bytes() / MIB, 1024 - 2 * 64 - 256 - 256);
        assert_eq!(with_common_files(16 * 1024).free_bytes() / MIB, 1024 - 40);
        let mut large_log = with_common_files(1024);
        large_log.node.raft_log_bytes = 10_000 * MIB;
        assert_eq!(large_log.spare_bytes() / MIB, 384);
    }

    #[test]
    fn only_a_cache_with_a_large_share_limits_the_engine() {
        assert_eq!(with_common_files(1024).compaction_bytes_max() / MIB, 256);
        assert_eq!(with_common_files(16 * 1024).compaction_bytes_max() / MIB, 5376);
        assert_eq!(alone(0, 0).compaction_bytes_max(), u64::MAX);
        assert_eq!(alone(16 * 1024, 0).compaction_bytes_max() / MIB, 8 * 1024 / 3, "under a hold");
        let needs_flush = |mut space: CacheSpace| {
            space.node.log_bytes = 100 * MIB;
            space.needs_flush()
        };
        assert_eq!([1024, 2048].map(|node| needs_flush(with_common_files(node))), [true, false]);
    }

    #[test]
    fn the_retention_is_short_only_if_old_versions_take_the_space() {
        assert_eq!(alone(1400, 1200).retention(), SHORT_RETENTION);
        assert_eq!(alone(1900, 1100).retention(), RETENTION, "a compaction is enough");
        assert_eq!(alone(500, 5000).retention(), RETENTION, "compressed");
    }

    #[test]
    fn only_ranges_with_much_waste_are_compacted() {
        assert_eq!(Normal.wasted_bytes(10 * MIB, 20 * MIB), None, "compressed");
        assert_eq!(Normal.wasted_bytes(3 * MIB, 0), None);
        assert_eq!(Normal.wasted_bytes(5 * MIB, 0), Some(5 * MIB));
        assert_eq!(Normal.wasted_bytes(140 * MIB, 100 * MIB), None);
        assert_eq!(High.wasted_bytes(140 * MIB, 100 * MIB), Some(40 * MIB));
        assert_eq!(Normal.wasted_bytes(160 * MIB, 100 * MIB), Some(60 * MIB));
    }
}
