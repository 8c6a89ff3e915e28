//! The host's wall clock, and the clock of leases.

use crate::host::current;
use rangedb_types::{MonotonicClock, MonotonicTime, WallClock};
use rustix::time::{ClockId, clock_gettime};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// On Linux, `std::time::Instant` stops while the machine is suspended: after resuming, a leader would rely on a lease
/// that has expired.
#[cfg(any(target_os = "linux", target_os = "android"))]
const MONOTONIC: ClockId = ClockId::Boottime;
/// On other systems (macOS, FreeBSD) the monotonic clock includes suspended time.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const MONOTONIC: ClockId = ClockId::Monotonic;

pub fn wall_time() -> SystemTime {
    current().map_or_else(SystemTime::now, |host| host.wall_time())
}

pub(crate) fn uptime() -> Duration {
    current().map_or_else(|| reading(MONOTONIC), |host| host.uptime())
}

/// The clocks of the host.
#[derive(Clone, Copy, Debug)]
pub struct SystemClock {
    origin: Duration,
}

impl SystemClock {
    pub fn new() -> Self {
        Self { origin: uptime() }
    }
}

fn reading(clock: ClockId) -> Duration {
    Duration::try_from(clock_gettime(clock)).expect("it counts up from the machine's start")
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl MonotonicClock for SystemClock {
    fn now(&self) -> MonotonicTime {
        MonotonicTime(uptime().saturating_sub(self.origin))
    }
}

impl WallClock for SystemClock {
    fn now_ms(&self) -> u64 {
        let since = wall_time().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }
}

/// The system clock with a configurable offset of its wall time, for tests.
#[derive(Debug)]
pub struct SkewedClock {
    system: SystemClock,
    ahead_ms: AtomicU64,
}

impl SkewedClock {
    pub fn new(ahead: Duration) -> Self {
        let clock = Self { system: SystemClock::new(), ahead_ms: AtomicU64::new(0) };
        clock.set_ahead(ahead);
        clock
    }

    /// Changes the offset. A smaller one makes the clock jump back.
    pub fn set_ahead(&self, ahead: Duration) {
        let ahead_ms = u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX);
        self.ahead_ms.store(ahead_ms, Ordering::SeqCst);
    }
}

impl WallClock for SkewedClock {
    fn now_ms(&self) -> u64 {
        self.system.now_ms().saturating_add(self.ahead_ms.load(Ordering::SeqCst))
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn the_lease_clock_includes_suspended_time() {
        assert_eq!(MONOTONIC, ClockId::Boottime);
        let clock = SystemClock::new();
        let before = reading(ClockId::Boottime);
        let now = clock.origin + clock.now().0;
        let after = reading(ClockId::Boottime);
        assert!(before <= now && now <= after, "{now:?} is not in {before:?}..{after:?}");
    }
}
