//! The disk space of a cache on one node, and what keeps it within its bound. Pure.
//!
//! A cache has spare space beyond its limit, for old versions and for removed ones that are not compacted yet. As that
//! space fills, the retention becomes shorter; then compactions run without a pause, and writes are slowed down.

use std::time::Duration;

/// How long replaced and evicted versions are kept, and how long if they need too much space.
pub(super) const RETENTION: Duration = Duration::from_secs(15);
const SHORT_RETENTION: Duration = Duration::from_secs(5);
/// The spare space equals the limit, but is at least this. Less would limit the write rate of small caches.
const SPARE_BYTES_MIN: u64 = 256 << 20;
/// Under pressure, a leader may fill the rest of the space in this time. The rate falls as the space fills, so that
/// writes do not stop for the length of a compaction.
const FILL_SECONDS: u64 = 32;
/// A compaction must free at least this.
const WASTE_BYTES_MIN: u64 = 4 << 20;

/// How much of its spare space a cache uses, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SpacePressure {
    Normal,
    /// More than half: ranges are compacted earlier and without a pause, and the write rate is limited.
    High,
    /// More than seven eighths: ranges are compacted even if no waste is known.
    Full,
}

/// The sizes of the replicas that one node has of a cache.
#[derive(Clone, Copy, Debug)]
pub(super) struct CacheSpace {
    /// The limit of the key space.
    pub bytes_max: u64,
    pub file_bytes: u64,
    /// The engine's in-memory tables, with the keys of all key spaces.
    pub unflushed_bytes: u64,
    /// Keys and values of all versions that are not removed, uncompressed.
    pub version_bytes: u64,
}

impl CacheSpace {
    fn spare_bytes(self) -> u64 {
        self.bytes_max.max(SPARE_BYTES_MIN)
    }

    /// The size of the files after a flush. Writes to other keys alone cause no pressure.
    fn expected_bytes(self) -> u64 {
        self.file_bytes + self.unflushed_bytes.min(self.spare_bytes() / 4)
    }

    pub(super) fn pressure(self) -> SpacePressure {
        match self.expected_bytes().saturating_sub(self.bytes_max) / (self.spare_bytes() / 8) {
            0..4 => SpacePressure::Normal,
            4..7 => SpacePressure::High,
            _ => SpacePressure::Full,
        }
    }

    /// The bytes a second that the ranges which this node leads may be written; `None` without a limit.
    pub(super) fn write_rate_max(self) -> Option<u64> {
        let free_bytes =
            self.bytes_max.saturating_add(self.spare_bytes()).saturating_sub(self.expected_bytes());
        (self.pressure() > SpacePressure::Normal).then_some(free_bytes / FILL_SECONDS)
    }

    pub(super) fn retention(self) -> Duration {
        let kept_bytes = self.version_bytes.min(self.expected_bytes());
        let is_much = kept_bytes.saturating_sub(self.bytes_max) > self.spare_bytes() / 4;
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

    fn space(sizes_mib: [u64; 4]) -> CacheSpace {
        let [bytes_max, file_bytes, unflushed_bytes, version_bytes] = sizes_mib.map(|it| it << 20);
        CacheSpace { bytes_max, file_bytes, unflushed_bytes, version_bytes }
    }

    #[test]
    fn writes_slow_down_before_the_files_reach_twice_the_limit() {
        let rates =
            [1535, 1536, 2016, 2048].map(|files| space([1024, files, 0, 0]).write_rate_max());
        assert_eq!(rates, [None, Some(16 << 20), Some(1 << 20), Some(0)]);
        let pressure = |files, unflushed| space([1024, files, unflushed, 0]).pressure();
        assert_eq!(
            [1000, 1535, 1536, 1920].map(|it| pressure(it, 0)),
            [Normal, Normal, High, Full]
        );
        assert_eq!(pressure(1900, 32), Full, "the next flush counts");
        assert_eq!(pressure(1024, 4096), Normal, "other key spaces are written");
        assert_eq!(space([1, 100, 0, 100]).pressure(), Normal, "a small cache");
    }

    #[test]
    fn the_retention_is_short_only_if_old_versions_take_the_space() {
        assert_eq!(space([1024, 1400, 0, 1300]).retention(), SHORT_RETENTION);
        assert_eq!(space([1024, 1900, 0, 1100]).retention(), RETENTION, "a compaction is enough");
        assert_eq!(space([1024, 500, 0, 5000]).retention(), RETENTION, "compressed");
    }

    #[test]
    fn only_ranges_with_much_waste_are_compacted() {
        const MIB: u64 = 1 << 20;
        assert_eq!(Normal.wasted_bytes(10 * MIB, 20 * MIB), None, "compressed");
        assert_eq!(Normal.wasted_bytes(3 * MIB, 0), None);
        assert_eq!(Normal.wasted_bytes(5 * MIB, 0), Some(5 * MIB));
        assert_eq!(Normal.wasted_bytes(140 * MIB, 100 * MIB), None);
        assert_eq!(High.wasted_bytes(140 * MIB, 100 * MIB), Some(40 * MIB));
        assert_eq!(Normal.wasted_bytes(160 * MIB, 100 * MIB), Some(60 * MIB));
    }
}
