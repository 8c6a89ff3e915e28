//! Clocks. Code that makes decisions gets the time as an argument, or a clock that tests can control.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A reading of a monotonic clock, relative to the start of the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonotonicTime(pub Duration);

impl MonotonicTime {
    /// The time since `earlier`; zero if `earlier` is later than `self`.
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl std::ops::Add<Duration> for MonotonicTime {
    type Output = Self;

    fn add(self, step: Duration) -> Self {
        Self(self.0 + step)
    }
}

/// A monotonic clock that also advances while the machine is suspended. Leases and lease promises are measured with it.
pub trait MonotonicClock: Send + Sync {
    fn now(&self) -> MonotonicTime;
}

/// Wall-clock time. It may jump in both directions.
pub trait WallClock: Send + Sync {
    /// Milliseconds since the Unix epoch; 0 if the clock is set to an earlier time.
    fn now_ms(&self) -> u64;
}

/// A monotonic clock that a test advances by hand, in whole milliseconds.
#[derive(Debug, Default)]
pub struct ManualClock {
    now_ms: AtomicU64,
}

impl ManualClock {
    pub const fn new(now_ms: u64) -> Self {
        Self { now_ms: AtomicU64::new(now_ms) }
    }

    pub fn advance(&self, step: Duration) {
        let step = u64::try_from(step.as_millis()).unwrap_or(u64::MAX);
        self.now_ms.fetch_add(step, Ordering::SeqCst);
    }
}

impl MonotonicClock for ManualClock {
    fn now(&self) -> MonotonicTime {
        MonotonicTime(Duration::from_millis(self.now_ms.load(Ordering::SeqCst)))
    }
}
