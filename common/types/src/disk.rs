//! Disk space, and the disk states that follow from it: see `docs/internals/disk-states.md`.

const GIB: u64 = 1 << 30;
/// Thresholds are multiples of a margin: this percentage of the disk …
const MARGIN_PERCENT: u64 = 3;
/// … within these bounds …
const MARGIN_BYTES_MIN: u64 = GIB;
const MARGIN_BYTES_MAX: u64 = 16 * GIB;
/// … and at most the disk size divided by this number.
const MARGIN_PART_MAX: u64 = 4;
/// The reserve file grows up to the margin divided by this number. It is deleted when no other space is left.
const RESERVE_PART: u64 = 4;
const RESERVE_BYTES_MAX: u64 = GIB;
/// A flush and a compaction each need at most as much as is stored, and that may double before the next check.
const RESERVE_PER_STORED_BYTE: u64 = 4;
/// The reserve grows in steps of up to this part of its size, because `fallocate` walks the whole file each time.
const RESERVE_STEP_PART: u64 = 4;
const RESERVE_STEP_BYTES_MIN: u64 = 1 << 20;

/// The size and free space of a disk, or of the part of it that a process may use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// 0 if it is not known.
    pub size_bytes: u64,
    pub free_bytes: u64,
}

/// How full a disk is, in ascending order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DiskState {
    #[default]
    Normal,
    /// Replicas are moved to other nodes.
    Low,
    /// The node gets no new replicas.
    Tight,
    /// Writes are rejected if the disks of a majority of a range's replicas are full. Leaderships are transferred to
    /// other nodes if possible.
    Full,
    /// Only operations that free space or end transactions are accepted.
    Critical,
}

impl DiskSpace {
    /// The space of a process that may use at most `limit_bytes` of the disk and uses `used_bytes`. A limit of 0 is the
    /// whole disk.
    pub fn limited_to(self, limit_bytes: u64, used_bytes: u64) -> Self {
        if limit_bytes == 0 || limit_bytes >= self.size_bytes {
            return self;
        }
        let free_bytes = limit_bytes.saturating_sub(used_bytes).min(self.free_bytes);
        Self { size_bytes: limit_bytes, free_bytes }
    }

    /// Free space that is needed to complete running operations after new writes are rejected.
    pub fn margin_bytes(self) -> u64 {
        let part = self.size_bytes / 100 * MARGIN_PERCENT;
        part.clamp(MARGIN_BYTES_MIN, MARGIN_BYTES_MAX).min(self.size_bytes / MARGIN_PART_MAX)
    }

    /// The largest size of the reserve file, which is deleted when no other space is left.
    pub fn reserve_bytes_max(self) -> u64 {
        (self.margin_bytes() / RESERVE_PART).min(RESERVE_BYTES_MAX)
    }

    /// The size of the reserve file for a store of `stored_bytes`. It is larger than `resume_bytes`, the free space
    /// without which even an empty store does not write again after it has met a full disk.
    pub fn reserve_bytes(self, resume_bytes: u64, stored_bytes: u64) -> u64 {
        let needed = stored_bytes.saturating_mul(RESERVE_PER_STORED_BYTE);
        let step = 1 << (needed / RESERVE_STEP_PART).max(RESERVE_STEP_BYTES_MIN).ilog2();
        let steps = needed.saturating_add(resume_bytes) / step + 1;
        steps.saturating_mul(step).min(self.reserve_bytes_max())
    }

    /// The disk is in this state, or a worse one, if less than this is free.
    pub fn threshold_bytes(self, state: DiskState) -> u64 {
        let (margin, percent) = (self.margin_bytes(), self.size_bytes / 100);
        match state {
            DiskState::Normal => u64::MAX,
            DiskState::Low => (percent * 10).max(margin * 2),
            DiskState::Tight => (percent * 5).max(margin + margin / 2),
            DiskState::Full => margin,
            DiskState::Critical => margin / 2,
        }
    }

    /// True if the remaining space is needed to complete running operations.
    pub fn is_exhausted(self) -> bool {
        self.size_bytes > 0 && self.free_bytes < self.reserve_bytes_max()
    }
}

impl DiskState {
    pub const ALL: [Self; 5] = [Self::Normal, Self::Low, Self::Tight, Self::Full, Self::Critical];

    /// The state of a disk without a previous state.
    pub fn of(space: DiskSpace) -> Self {
        if space.size_bytes == 0 {
            return Self::Normal;
        }
        let reached =
            Self::ALL.into_iter().filter(|it| space.free_bytes < space.threshold_bytes(*it));
        reached.max().unwrap_or_default()
    }

    /// The next state. A state begins below its threshold and ends above 1.25 times the threshold.
    pub fn next(self, space: DiskSpace) -> Self {
        let eased = DiskSpace { free_bytes: space.free_bytes / 5 * 4, ..space };
        Self::of(space).max(self.min(Self::of(eased)))
    }

    pub const fn label(self) -> &'static str {
        match self {
            Self::Normal => "normal",
            Self::Low => "low",
            Self::Tight => "tight",
            Self::Full => "full",
            Self::Critical => "critical",
        }
    }

    /// The index of the state in [`Self::ALL`].
    pub const fn number(self) -> u8 {
        self as u8
    }

    /// The state with this index; `None` if there is none.
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn space(size_bytes: u64, free_bytes: u64) -> DiskSpace {
        DiskSpace { size_bytes, free_bytes }
    }

    fn thresholds_mib(size_bytes: u64) -> [u64; 4] {
        [DiskState::Low, DiskState::Tight, DiskState::Full, DiskState::Critical]
            .map(|state| space(size_bytes, 0).threshold_bytes(state) / MIB)
    }

    #[test]
    fn the_thresholds_depend_on_the_size_of_the_disk() {
        assert_eq!(thresholds_mib(2 * GIB), [1_024, 768, 512, 256], "a quarter of a small disk");
        assert_eq!(thresholds_mib(20 * GIB), [2_048, 1_536, 1_024, 512], "one GiB at least");
        assert_eq!(thresholds_mib(100 * GIB), [10_240, 5_120, 3_072, 1_536]);
        assert_eq!(thresholds_mib(1_000 * GIB)[2..], [16_384, 8_192], "16 GiB at most");
        assert_eq!(space(2 * GIB, 0).reserve_bytes_max(), 128 * MIB);
        assert_eq!(space(10_000 * GIB, 0).reserve_bytes_max(), GIB);
    }

    #[test]
    fn the_reserve_grows_with_the_data_up_to_a_limit_that_depends_on_the_disk() {
        let reserve_mib =
            |size_bytes, stored| space(size_bytes, 0).reserve_bytes(32 * MIB, stored) / MIB;
        let stored = [0, 100 << 10, 10 * MIB, 100 * MIB, GIB, u64::MAX];
        assert_eq!(stored.map(|it| reserve_mib(1_000 * GIB, it)), [33, 33, 80, 448, 1_024, 1_024]);
        assert_eq!(stored.map(|it| reserve_mib(2 * GIB, it)), [33, 33, 80, 128, 128, 128]);
        let mut sizes: Vec<_> = (0..1_000).map(|it| reserve_mib(1_000 * GIB, it * MIB)).collect();
        sizes.dedup();
        assert!(sizes.is_sorted() && sizes.len() <= 32, "{sizes:?}");
        assert_eq!(reserve_mib(0, GIB), 0, "the size of the disk is unknown");
    }

    #[test]
    fn a_state_starts_at_its_threshold_and_ends_a_quarter_above_it() {
        let mut state = DiskState::default();
        let mut next = |free_mib: u64| {
            state = state.next(space(2 * GIB, free_mib * MIB));
            state
        };
        assert_eq!(next(1_024), DiskState::Normal);
        assert_eq!(next(1_023), DiskState::Low);
        assert_eq!(next(511), DiskState::Full);
        assert_eq!(next(600), DiskState::Full, "not far enough above the threshold");
        assert_eq!(next(100), DiskState::Critical);
        assert_eq!(next(321), DiskState::Full, "only the worse state has ended");
        assert_eq!(next(641), DiskState::Tight);
        assert_eq!(next(1_281), DiskState::Normal);
    }

    #[test]
    fn a_disk_of_unknown_size_is_in_the_normal_state() {
        assert_eq!(DiskState::of(space(0, 0)), DiskState::Normal);
        assert!(!space(0, 0).is_exhausted());
        assert!(space(GIB, 63 * MIB).is_exhausted() && !space(GIB, 64 * MIB).is_exhausted());
    }

    #[test]
    fn a_space_limit_acts_like_a_smaller_disk() {
        let disk = space(90, 20);
        assert_eq!(disk.limited_to(0, 5), disk, "all of it");
        assert_eq!(disk.limited_to(1_000, 5), disk, "more than there is");
        assert_eq!(disk.limited_to(30, 18), space(30, 12));
        assert_eq!(disk.limited_to(30, 5), space(30, 20), "others have taken the rest");
        assert_eq!(disk.limited_to(30, 40), space(30, 0));
    }

    #[test]
    fn states_have_numbers() {
        for state in DiskState::ALL {
            assert_eq!(DiskState::from_number(state.number()), Some(state));
        }
        assert_eq!(DiskState::from_number(5), None);
    }
}
