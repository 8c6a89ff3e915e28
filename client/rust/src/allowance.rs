//! The time that a call may need because of distance. Short timeouts grow with it.
//!
//! A client cannot measure the links between servers, so it counts its slowest recent call as one round trip.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The fixed timeouts suffice while calls are faster.
const SLOW_CALL: Duration = Duration::from_millis(100);
/// Enough for any call, unless the leaders that it needs are on different servers.
const ROUND_TRIPS: u32 = 8;
/// Enough for round trips of 400 ms.
pub const ALLOWANCE_MAX: Duration = Duration::from_millis(3200);
/// A faster call replaces a slow one after this time.
const KEPT_FOR: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct DistanceAllowance {
    millis: AtomicU64,
    /// Locked for every change of `millis`.
    kept_until: Mutex<Option<Instant>>,
}

impl DistanceAllowance {
    /// Zero in a cluster without distance.
    pub fn get(&self) -> Duration {
        Duration::from_millis(self.millis.load(Ordering::Relaxed))
    }

    /// Records an attempt that has succeeded.
    pub fn record(&self, began: Instant, now: Instant) {
        let took = now.saturating_duration_since(began);
        let needed =
            if took < SLOW_CALL { Duration::ZERO } else { (took * ROUND_TRIPS).min(ALLOWANCE_MAX) };
        if needed.is_zero() && self.get().is_zero() {
            return;
        }
        let mut kept_until = self.kept_until.lock();
        if needed >= self.get() || *kept_until < Some(now) {
            *kept_until = Some(now + KEPT_FOR);
            let millis = u64::try_from(needed.as_millis()).unwrap_or_default();
            self.millis.store(millis, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_recent_call_counts() {
        let (allowance, start) = (DistanceAllowance::default(), Instant::now());
        for (second, took, expected) in
            [(0, 99, 0), (1, 200, 1600), (2, 1, 1600), (3, 900, 3200), (15, 1, 0)]
        {
            let began = start + Duration::from_secs(second);
            allowance.record(began, began + Duration::from_millis(took));
            assert_eq!(allowance.get(), Duration::from_millis(expected));
        }
    }
}
