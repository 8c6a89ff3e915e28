//! Timestamps of the oracle: 46 bits of physical milliseconds and 18 bits of a logical counter.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// The number of bits of the logical counter.
pub const LOGICAL_BITS: u32 = 18;
/// The low bits that are zero in an aligned timestamp. Commits of the etcd API have such timestamps, and their revisions
/// leave these bits out.
pub const ALIGNMENT_BITS: u32 = 12;
/// Aligned timestamps are multiples of this number.
pub const ALIGNMENT: u64 = 1 << ALIGNMENT_BITS;

/// A timestamp of the oracle: `physical milliseconds << 18 | counter`. The commit timestamp of a value is its version.
/// 0 means "none", and reading at `MAX` returns the latest version.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Timestamp(pub u64);

impl Timestamp {
    pub const ZERO: Self = Self(0);
    pub const MAX: Self = Self(u64::MAX);

    /// Creates a timestamp. `logical` must fit into 18 bits.
    #[must_use]
    pub const fn new(physical_ms: u64, logical: u64) -> Self {
        assert!(logical < 1 << LOGICAL_BITS, "the counter has 18 bits");
        Self(physical_ms << LOGICAL_BITS | logical)
    }

    /// Milliseconds since the Unix epoch.
    #[must_use]
    pub const fn physical_ms(self) -> u64 {
        self.0 >> LOGICAL_BITS
    }

    /// The counter within the millisecond.
    #[must_use]
    pub const fn logical(self) -> u64 {
        self.0 & ((1 << LOGICAL_BITS) - 1)
    }

    /// The next timestamp; `MAX` if this is `MAX`.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The previous timestamp; 0 if this is 0.
    #[must_use]
    pub const fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// The physical time since `earlier`; zero if `earlier` is later than `self`.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.physical_ms().saturating_sub(earlier.physical_ms()))
    }

    /// True for a multiple of [`ALIGNMENT`].
    #[must_use]
    pub const fn is_aligned(self) -> bool {
        self.0.is_multiple_of(ALIGNMENT)
    }

    /// The greatest aligned timestamp at or below this one.
    #[must_use]
    pub const fn align_down(self) -> Self {
        Self(self.0 & !(ALIGNMENT - 1))
    }

    /// The smallest aligned timestamp at or above this one; the greatest one if there is none.
    #[must_use]
    pub const fn align_up(self) -> Self {
        Self(self.0.saturating_add(ALIGNMENT - 1)).align_down()
    }

    #[must_use]
    pub const fn is_zero(self) -> bool {
        self.0 == 0
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_come_back() {
        let ts = Timestamp::new(1_700_000_000_123, 42);
        assert_eq!((ts.physical_ms(), ts.logical()), (1_700_000_000_123, 42));
        assert!(ts.next() > ts && ts.next().prev() == ts);
        assert_eq!(Timestamp::MAX.next(), Timestamp::MAX);
        assert_eq!(Timestamp::new(20, 0).since(Timestamp::new(5, 9)), Duration::from_millis(15));
    }
}
