//! Limits a rate: a token bucket.
//!
//! The caller passes the time in, chooses the unit of the tokens, and decides whether to wait or to refuse. Invariant:
//! work that is larger than the bucket is possible, and uses up future tokens.

use std::ops::Sub;
use std::time::Duration;

/// Tokens are counted in billionths, so that every nanosecond adds a whole number.
const PARTS: i128 = 1_000_000_000;

/// A token bucket. `T` is the reading of a clock.
#[derive(Clone, Debug)]
pub struct Pacer<T> {
    per_second: u64,
    burst: Duration,
    /// Negative while future tokens are used up.
    parts: i128,
    refilled: T,
}

impl<T: Copy + Ord + Sub<Output = Duration>> Pacer<T> {
    /// A full bucket, which holds the tokens of the time `burst`.
    pub fn new(per_second: u64, burst: Duration, now: T) -> Self {
        Self { per_second, burst, parts: parts_in(burst, per_second), refilled: now }
    }

    /// Changes the rate, from the last refill on.
    pub const fn set_rate(&mut self, per_second: u64) {
        self.per_second = per_second;
    }

    /// Adds the tokens of the time since the last refill.
    pub fn refill(&mut self, now: T) {
        let now = now.max(self.refilled);
        let added = parts_in(now - self.refilled, self.per_second);
        self.parts = self.parts.saturating_add(added).min(self.parts_max());
        self.refilled = now;
    }

    /// Takes tokens, also future ones.
    pub fn take(&mut self, tokens: u64) {
        self.parts = self.parts.saturating_sub(i128::from(tokens) * PARTS);
    }

    /// Takes tokens, and returns how long their work must wait for the work before it.
    pub fn reserve(&mut self, tokens: u64, now: T) -> Duration {
        self.refill(now);
        let wait = self.time_until(0);
        self.take(tokens);
        wait
    }

    /// Takes tokens if the bucket has them, or is full. Otherwise takes none, and returns the time after which the same
    /// call succeeds.
    pub fn try_take(&mut self, tokens: u64, now: T) -> Result<(), Duration> {
        self.refill(now);
        let wait = self.time_until((i128::from(tokens) * PARTS).min(self.parts_max()));
        if !wait.is_zero() {
            return Err(wait);
        }
        self.take(tokens);
        Ok(())
    }

    pub const fn is_empty(&self) -> bool {
        self.parts <= 0
    }

    pub fn is_full(&self) -> bool {
        self.parts >= self.parts_max()
    }

    fn parts_max(&self) -> i128 {
        parts_in(self.burst, self.per_second)
    }

    /// How long it takes until the bucket holds this much.
    fn time_until(&self, parts: i128) -> Duration {
        let missing = parts.saturating_sub(self.parts).max(0).unsigned_abs();
        let nanos = missing.div_ceil(u128::from(self.per_second.max(1)));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

fn parts_in(time: Duration, per_second: u64) -> i128 {
    i128::try_from(time.as_nanos().saturating_mul(per_second.into())).unwrap_or(i128::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn work_waits_for_the_work_before_it_and_idle_time_is_saved_up_to_the_burst() {
        let mut pacer = Pacer::new(1_000, ms(250), ms(0));
        for now in [ms(0), ms(60_000)] {
            let waits: Vec<_> = (0..5).map(|_| pacer.reserve(100, now)).collect();
            assert_eq!(waits, [0, 0, 0, 50, 150].map(ms));
        }
    }

    #[test]
    fn a_refusal_takes_nothing_and_a_full_bucket_permits_any_size() {
        let mut pacer = Pacer::new(100, ms(1_000), ms(0));
        assert_eq!(pacer.try_take(500, ms(0)), Ok(()));
        assert_eq!(pacer.try_take(1, ms(0)), Err(ms(4_010)));
        assert_eq!(pacer.try_take(1, ms(4_010)), Ok(()));
        assert!(pacer.is_empty());
    }

    #[test]
    fn a_new_rate_applies_to_the_next_refill() {
        let mut pacer = Pacer::new(10, ms(1_000), ms(0));
        pacer.take(30);
        pacer.set_rate(0);
        pacer.refill(ms(9_000));
        assert!(pacer.is_empty());
        pacer.set_rate(20);
        pacer.refill(ms(11_000));
        assert!(pacer.is_full());
    }
}
