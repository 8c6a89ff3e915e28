//! When a disk counts as slow, and how long a process that waits for its disk keeps its leaderships
//! (`docs/internals/slow-disks.md`).

use crate::MonotonicTime;
use std::time::Duration;

/// A disk that syncs a write faster than this is not slow, however fast the others are.
pub const SLOW_SYNC: Duration = Duration::from_millis(100);
/// After this time without progress a process gives its leaderships up, however slow the others are.
pub const STALL_MAX: Duration = Duration::from_secs(3);
/// How often a node measures its disk and the sizes of its ranges, for which it reads the metadata of every file.
pub const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
/// A disk is clearly slower than another one if it takes this many times as long.
pub(crate) const SLOW_FACTOR: u32 = 4;
/// [`RecentWaits`] keeps a wait for one to two such periods.
const PERIOD: Duration = Duration::from_secs(5);

/// True if a disk with this sync time is slow, and clearly slower than one with the `other` time.
pub fn is_clearly_slower(time: Duration, other: Duration) -> bool {
    time >= SLOW_SYNC && time >= other.saturating_mul(SLOW_FACTOR)
}

/// How long it takes until `count` of the processes with these times are done. `None` if they are too few.
pub fn time_of_fastest(mut times: Vec<Duration>, count: usize) -> Option<Duration> {
    times.sort_unstable();
    count.checked_sub(1).map_or(Some(Duration::ZERO), |last| times.get(last).copied())
}

/// The wait after which a process is clearly slower than `count` of the `others`, at most [`STALL_MAX`].
pub fn tolerated_stall(others: Vec<Duration>, count: usize) -> Duration {
    let time = time_of_fastest(others, count).unwrap_or(STALL_MAX);
    time.saturating_mul(SLOW_FACTOR).min(STALL_MAX)
}

/// The longest wait for a disk in the last seconds, at most [`STALL_MAX`].
#[derive(Clone, Copy, Debug, Default)]
pub struct RecentWaits {
    /// When the present period began.
    began: MonotonicTime,
    present: Duration,
    previous: Duration,
}

impl RecentWaits {
    pub fn record(&mut self, wait: Duration, now: MonotonicTime) {
        let age = now.since(self.began);
        if age >= 2 * PERIOD {
            *self = Self { began: now, ..Self::default() };
        } else if age >= PERIOD {
            let began = self.began + PERIOD;
            *self = Self { began, present: Duration::ZERO, previous: self.present };
        }
        self.present = self.present.max(wait.min(STALL_MAX));
    }

    pub fn longest(mut self, now: MonotonicTime) -> Duration {
        self.record(Duration::ZERO, now);
        self.present.max(self.previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_stall_is_tolerated_until_enough_others_are_clearly_faster() {
        let tolerated =
            |others: &[u64]| tolerated_stall(others.iter().copied().map(ms).collect(), 2);
        assert_eq!(tolerated(&[2, 1]), ms(8));
        assert_eq!(tolerated(&[700, 1]), ms(2_800), "one fast disk makes no majority");
        assert_eq!(tolerated(&[700, 1, 5]), ms(20));
        assert_eq!(tolerated(&[2_000, 2_000]), STALL_MAX);
        assert_eq!(tolerated(&[1]), STALL_MAX, "nobody could take over");
    }

    #[test]
    fn a_long_wait_is_kept_for_some_seconds() {
        let (mut waits, at) = (RecentWaits::default(), |time| MonotonicTime(ms(time)));
        waits.record(ms(700), at(60_000));
        waits.record(ms(1), at(66_000));
        assert_eq!(waits.longest(at(69_999)), ms(700));
        assert_eq!(waits.longest(at(70_000)), ms(1));
        assert_eq!(waits.longest(at(75_000)), Duration::ZERO);
        waits.record(ms(60_000), at(200_000));
        assert_eq!(waits.longest(at(200_000)), STALL_MAX);
    }
}
