//! Limits the write rate of a cache that is short of disk space.

use rangedb_types::Pacer;
use std::time::Duration;
use tokio::time::Instant;

/// If a cache stays full for this long, slower writes do not help. The rate limit is then lifted, and the cache may
/// exceed its bound on disk space.
const FULL_TIME_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct WritePacer {
    /// The bytes that may still be written; `None` without a limit.
    bytes: Option<Pacer<Instant>>,
    full_since: Option<Instant>,
}

impl WritePacer {
    /// Call regularly with the present limit in bytes a second. The bucket holds the bytes of one second.
    pub(super) fn refill(&mut self, rate: Option<u64>, is_full: bool, now: Instant) {
        self.full_since = is_full.then(|| self.full_since.unwrap_or(now));
        let rate = rate.filter(|_| self.full_since.is_none_or(|since| now - since < FULL_TIME_MAX));
        let old = self.bytes.take();
        self.bytes = rate.map(|rate| {
            let mut pacer = old.unwrap_or_else(|| Pacer::new(rate, Duration::from_secs(1), now));
            pacer.set_rate(rate);
            pacer.refill(now);
            pacer
        });
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.bytes.as_ref().is_some_and(Pacer::is_empty)
    }

    /// Takes a write's bytes from the token bucket. A write may be larger than the bucket; later writes then wait
    /// longer.
    pub(super) fn record_write(&mut self, bytes: u64) {
        if let Some(pacer) = &mut self.bytes {
            pacer.take(bytes);
        }
    }
}
