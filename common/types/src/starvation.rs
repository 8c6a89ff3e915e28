//! When a process counts as starved of processor time, so that it gives its leaderships to others
//! (`docs/internals/slow-disks.md`).

use crate::slow_disk::SLOW_FACTOR;
use std::time::Duration;

/// How long a process must be starved beside others before it loses its leaderships. This leaves the others the time
/// to measure that they are starved too.
pub const STARVED_AFTER: Duration = Duration::from_secs(5);
/// How long it then gets none back. Without leaderships it has less to do, and may seem to have recovered.
pub const STARVATION_KEPT: Duration = Duration::from_secs(300);
/// A timer that fires this long after its time is late.
pub const LATE_TIMER: Duration = Duration::from_millis(20);

/// Of its last 16 timers, a process that runs whenever it wants has at most so many late ones, and one that is held
/// back at least so many. The gap keeps equally starved processes from being judged differently.
const LATE_TIMERS_PUNCTUAL_MAX: u32 = 3;
const LATE_TIMERS_HELD_BACK_MIN: u32 = 10;
/// A tenth of a processor. A process that gets more is late because of its own work, which would follow the
/// leadership.
const SCARCE_MICROS: u64 = 100_000;

/// The processor time that a process can get, in microseconds a second. 0 if it is unknown, as from release 0.4.0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProcessorShare(pub u64);

impl ProcessorShare {
    /// `late_timers` has a bit for each of the last timers. `capacity_micros` is what the limits of the process allow.
    pub fn estimate(late_timers: u16, used_micros: u64, capacity_micros: u64) -> Self {
        let late = late_timers.count_ones();
        if late <= LATE_TIMERS_PUNCTUAL_MAX || capacity_micros < SCARCE_MICROS {
            Self(capacity_micros)
        } else if late >= LATE_TIMERS_HELD_BACK_MIN && used_micros < SCARCE_MICROS {
            Self(used_micros.max(1))
        } else {
            Self::default()
        }
    }

    pub const fn is_scarce(self) -> bool {
        self.0 > 0 && self.0 < SCARCE_MICROS
    }

    /// True if this share is scarce, and the other one is not and is clearly larger.
    pub fn is_starved_beside(self, other: Self) -> bool {
        self.is_scarce() && other.0 >= SCARCE_MICROS.max(self.0 * u64::from(SLOW_FACTOR))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_is_starved_only_beside_a_process_that_would_not_be() {
        let share = ProcessorShare::estimate;
        let (idle, held_back) = (share(0, 5_000, 2_000_000), share(u16::MAX, 20_000, 2_000_000));
        for (case, leader, other, is_starved) in [
            ("it is held back", held_back, idle, true),
            ("it has a tiny quota", share(0, 5_000, 20_000), idle, true),
            ("it was paused once", share(1, 5_000, 2_000_000), idle, false),
            ("it is busy", share(u16::MAX, 400_000, 2_000_000), idle, false),
            ("both are held back", held_back, share(u16::MAX, 95_000, 2_000_000), false),
            ("the other is often late", held_back, share(0xf, 5_000, 2_000_000), false),
            ("equal tiny quotas", share(u16::MAX, 20_000, 20_000), share(0, 1, 20_000), false),
            ("equal small quotas", share(u16::MAX, 98_000, 100_000), share(0, 1, 100_000), false),
            ("the other reports nothing", held_back, ProcessorShare::default(), false),
            ("it reports nothing", ProcessorShare::default(), idle, false),
        ] {
            assert_eq!(leader.is_starved_beside(other), is_starved, "{case}");
        }
    }
}
