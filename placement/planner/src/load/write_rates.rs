//! Averages the writes a second of ranges, which tells those that are in use from those that were written by chance.

use crate::RangeView;
use rangedb_types::{MonotonicTime, RangeId};
use std::collections::HashMap;
use std::time::Duration;

/// A mean follows a new rate in about this time.
const MEMORY: Duration = Duration::from_secs(30);
/// One view counts for at most this long, however old the last one is.
const STEP_MAX: Duration = Duration::from_secs(10);
/// A range that was written for less of the time has only had bursts, whose size says nothing about the next writes.
const STEADY_SHARE: f64 = 0.5;
/// A range without writes is forgotten below this share.
const SHARE_MIN: f64 = 0.01;

#[derive(Clone, Copy, Default)]
struct Means {
    rate: f64,
    /// The share of the time with writes.
    share: f64,
}

#[derive(Default)]
pub(super) struct WriteRates {
    means: HashMap<RangeId, Means>,
    updated_at: MonotonicTime,
}

/// Nodes round rates down. A range with load and written bytes has about one write a second; the bytes alone may be
/// outdated.
pub(super) fn present_rate(range: &RangeView) -> f64 {
    let is_written = range.load.leader_micros > 0 && range.bytes_written_per_second > 0;
    range.writes_per_second.max(u64::from(is_written)) as f64
}

impl WriteRates {
    pub(super) fn update(&mut self, ranges: &[RangeView], now: MonotonicTime) {
        let weight = now.since(self.updated_at).min(STEP_MAX).div_duration_f64(MEMORY);
        let next = |range: &RangeView| {
            let (old, rate) = (self.means(range), present_rate(range));
            let new = Means {
                rate: old.rate + weight * (rate - old.rate),
                share: old.share + weight * (rate.min(1.0) - old.share),
            };
            (rate > 0.0 || old.share >= SHARE_MIN).then_some((range.descriptor.range_id, new))
        };
        *self = Self { means: ranges.iter().filter_map(next).collect(), updated_at: now };
    }

    pub(super) fn mean(&self, range: &RangeView) -> f64 {
        self.means(range).rate
    }

    /// Counts bursts as one write a second.
    pub(super) fn steady_mean(&self, range: &RangeView) -> f64 {
        let Means { rate, share } = self.means(range);
        if share > STEADY_SHARE { rate } else { share }
    }

    fn means(&self, range: &RangeView) -> Means {
        self.means.get(&range.descriptor.range_id).copied().unwrap_or_default()
    }
}
