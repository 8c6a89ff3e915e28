//! Limits the write rate of a cache that is short of disk space: a token bucket. Must not know: how the rate is chosen.

use std::time::Duration;
use tokio::time::Instant;

/// If a cache stays full for this long, slower writes do not help. It then exceeds its bound instead.
const FULL_TIME_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct WritePacer {
    /// The bytes that may still be written, and when they were last added to; `None` without a limit.
    tokens: Option<(i64, Instant)>,
    full_since: Option<Instant>,
}

impl WritePacer {
    /// Call regularly with the present limit in bytes a second. The bucket holds the bytes of one second.
    pub(super) fn refill(&mut self, rate: Option<u64>, is_full: bool, now: Instant) {
        self.full_since = is_full.then(|| self.full_since.unwrap_or(now));
        let rate = rate.filter(|_| self.full_since.is_none_or(|since| now - since < FULL_TIME_MAX));
        self.tokens = rate.map(|rate| {
            let rate = i64::try_from(rate).unwrap_or(i64::MAX);
            let (left, at) = self.tokens.unwrap_or((rate, now));
            let added = (rate as f64 * (now - at).as_secs_f64()) as i64;
            (left.saturating_add(added).min(rate), now)
        });
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.tokens.is_some_and(|(left, _)| left <= 0)
    }

    /// A write may be larger than the bucket. Later ones then wait longer.
    pub(super) fn record_write(&mut self, bytes: u64) {
        if let Some((left, _)) = &mut self.tokens {
            *left = left.saturating_sub_unsigned(bytes);
        }
    }
}
