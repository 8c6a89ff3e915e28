//! Relates the oracle's time to the local clock, for the version of a stale read. Pure.
//!
//! The oracle's time advances at half speed while it is ahead of its clock. Then "now minus the age" lies up to twice the
//! age in the past. But it never advances more slowly than that, and with correct clocks never faster than they do.

use rangedb_types::{MonotonicTime, Timestamp};
use std::collections::VecDeque;
use std::time::Duration;

/// A fetch is recorded if it differs by more than this from what the last recorded one predicts.
const DEVIATION_MS_MIN: u64 = 50;
const SAMPLES_MAX: usize = 256;

/// The oracle's time was `time_ms` at some moment after `sent`.
#[derive(Clone, Copy, Debug)]
struct Sample {
    time_ms: u64,
    sent: MonotonicTime,
}

/// The fetches at which the oracle's time had left the pace of the local clock. Oldest first.
#[derive(Debug, Default)]
pub(super) struct Pace(VecDeque<Sample>);

impl Pace {
    pub(super) fn record(&mut self, timestamp: Timestamp, sent: MonotonicTime) {
        let time_ms = timestamp.physical_ms();
        let is_predicted = |last: &Sample| {
            (last.time_ms + ms(sent.since(last.sent))).abs_diff(time_ms) <= DEVIATION_MS_MIN
        };
        if self.0.back().is_some_and(is_predicted) {
            return;
        }
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Sample { time_ms, sent });
    }

    /// A time in milliseconds that the oracle had not passed `age` before `now`, unless it has leapt. 0 without a fetch.
    pub(super) fn time_ago_ms(&self, age: Duration, now: MonotonicTime) -> u64 {
        let older = self.0.partition_point(|sample| now.since(sample.sent) >= age);
        let before = older.checked_sub(1).map(|index| self.0[index]);
        let forwards = before.map(|it| it.time_ms + ms(now.since(it.sent).saturating_sub(age)));
        let backwards = self.0.get(older).map(|after| {
            after.time_ms.saturating_sub(ms(age.saturating_sub(now.since(after.sent))) / 2)
        });
        forwards.into_iter().chain(backwards).min().unwrap_or(0)
    }
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_millis(ms))
    }

    #[test]
    fn an_age_counts_by_the_local_clock_also_if_the_oracle_is_slow() {
        // Half speed until second 20, and then that of the clock.
        let oracle_ms = |now_ms: u64| (110_000 + now_ms / 2).max(100_000 + now_ms);
        let mut pace = Pace::default();
        for now_ms in (0..600_000).step_by(10) {
            pace.record(Timestamp::new(oracle_ms(now_ms), 0), at(now_ms));
            for age_ms in [2_000, 500_000].into_iter().filter(|age_ms| *age_ms <= now_ms) {
                let found_ms = pace.time_ago_ms(Duration::from_millis(age_ms), at(now_ms));
                let exact_ms = oracle_ms(now_ms - age_ms);
                assert!((exact_ms..exact_ms + 60).contains(&found_ms), "{age_ms} at {now_ms}");
            }
        }
    }

    #[test]
    fn before_the_first_fetch_the_oracle_may_have_been_slow() {
        let (mut pace, age) = (Pace::default(), Duration::from_secs(5));
        assert_eq!(pace.time_ago_ms(age, at(1_000)), 0);
        pace.record(Timestamp::new(100_000, 0), at(0));
        assert_eq!(pace.time_ago_ms(age, at(1_000)), 98_000);
        assert_eq!(pace.time_ago_ms(Duration::MAX, at(1_000)), 0);
    }
}
