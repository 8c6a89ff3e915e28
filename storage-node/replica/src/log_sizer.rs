//! Determines how much of a replica's log is kept. Pure.
//!
//! Followers that are slightly behind receive entries from the log, others a snapshot. A budget of bytes and
//! entries sets the limit. The log is never truncated beyond the index that is applied *and* durable in the data
//! engine.

use std::collections::VecDeque;

/// The maximum number of samples from which the log's size is estimated. Older parts of the log have fewer samples.
const SAMPLES_MAX: usize = 2048;
/// The log's size is sampled each time this many bytes, or `SAMPLE_ENTRIES` entries, have been appended.
const SAMPLE_BYTES: u64 = 64 << 10;
const SAMPLE_ENTRIES: u64 = 64;
/// A leader keeps `1 / RESERVE_PARTS` of its log budget, even if all followers have those entries.
const RESERVE_PARTS: u64 = 8;

/// The limits of a replica's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogBudget {
    /// The number of bytes that are kept for followers that are behind.
    pub retain_bytes: u64,
    /// The number of entries that are kept for followers that are behind.
    pub retain_entries: u64,
}

/// Estimates the size of parts of the log from samples.
#[derive(Debug, Default)]
pub struct LogSizer {
    /// The index of an entry, and the bytes appended up to and including it since the start of the process.
    samples: VecDeque<(u64, u64)>,
    last_index: u64,
    total: u64,
    /// The part of `total`, the bytes appended so far, that has been truncated from the log, rounded down to a sample.
    truncated_total: u64,
}

impl LogSizer {
    /// Records an append of `bytes` that ends at `last_index`.
    pub fn record_append(&mut self, last_index: u64, bytes: u64) {
        while self.samples.back().is_some_and(|(index, _)| *index >= last_index) {
            self.samples.pop_back();
        }
        self.total += bytes;
        self.last_index = last_index;
        let (index, total) = self.samples.back().copied().unwrap_or_default();
        if last_index - index < SAMPLE_ENTRIES && self.total - total < SAMPLE_BYTES {
            return;
        }
        if self.samples.len() >= SAMPLES_MAX {
            self.thin_out();
        }
        self.samples.push_back((last_index, self.total));
    }

    /// Removes every second sample of the older half, except the first one.
    fn thin_out(&mut self) {
        let (half, mut position) = (self.samples.len() / 2, 0);
        self.samples.retain(|_| {
            position += 1;
            position > half || position % 2 == 1
        });
    }

    /// The index up to which the log should be truncated; `None` if it is within its budget.
    ///
    /// `matched` is the smallest index that all followers of this leader have. The log is truncated up to there
    /// even if it is within its budget, except for a small reserve.
    pub fn truncation_target(
        &self,
        first: u64,
        matched: Option<u64>,
        applied: u64,
        budget: LogBudget,
    ) -> Option<u64> {
        let last = self.last_index.max(applied);
        let by_entries = last.saturating_sub(budget.retain_entries);
        let over_budget = by_entries.max(self.index_before_last(budget.retain_bytes));
        let replicated = matched.map_or(0, |matched| {
            let by_bytes = self.index_before_last(budget.retain_bytes / RESERVE_PARTS).min(matched);
            by_bytes.max(matched.saturating_sub(budget.retain_entries / RESERVE_PARTS))
        });
        let target = over_budget.max(replicated).min(applied);
        (target > first).then_some(target)
    }

    /// The highest sampled index after which the log has at least `bytes`; 0 if there is none.
    fn index_before_last(&self, bytes: u64) -> u64 {
        let excess = self.total.saturating_sub(bytes);
        match self.samples.partition_point(|(_, total)| *total <= excess) {
            0 => 0,
            count => self.samples[count - 1].0,
        }
    }

    /// The approximate size of the log after an index, without entries from before the start of the process.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let before = match self.samples.partition_point(|(sample, _)| *sample <= index) {
            0 => self.truncated_total,
            count => self.samples[count - 1].1,
        };
        self.total - before
    }

    /// Records a truncation of the entries up to `index`.
    pub fn record_truncation(&mut self, index: u64) {
        while let Some((_, total)) = self.samples.pop_front_if(|(sample, _)| *sample <= index) {
            self.truncated_total = total;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: LogBudget = LogBudget { retain_bytes: 1 << 20, retain_entries: 8000 };

    fn log(entries: u64, bytes_each: u64) -> LogSizer {
        let mut sizer = LogSizer::default();
        for index in 1..=entries {
            sizer.record_append(index, bytes_each);
        }
        sizer
    }

    #[test]
    fn the_log_stays_within_its_budget_of_bytes_and_entries() {
        assert_eq!(log(5000, 10).truncation_target(0, None, 5000, BUDGET), None);
        assert_eq!(log(10_000, 1).truncation_target(0, None, 10_000, BUDGET), Some(2000));
        let target = log(5000, 1024).truncation_target(0, None, 5000, BUDGET).expect("over budget");
        assert!((3900..=3976).contains(&target), "{target}");
    }

    #[test]
    fn unapplied_entries_are_never_truncated() {
        assert_eq!(log(5000, 1024).truncation_target(0, None, 7, BUDGET), Some(7));
        assert_eq!(log(5000, 1024).truncation_target(7, None, 7, BUDGET), None);
    }

    #[test]
    fn entries_that_all_followers_have_are_truncated_early() {
        assert_eq!(log(5000, 1).truncation_target(0, Some(5000), 5000, BUDGET), Some(4000));
        assert_eq!(log(5000, 1).truncation_target(0, Some(5), 5000, BUDGET), None);
    }

    #[test]
    fn the_reserve_of_a_leader_is_limited_in_bytes() {
        let mut sizer = log(6, 128 << 10);
        assert_eq!(sizer.truncation_target(0, Some(6), 6, BUDGET), Some(5));
        assert_eq!(sizer.truncation_target(0, Some(2), 6, BUDGET), Some(2));
        sizer.record_truncation(5);
        assert_eq!(sizer.bytes_after(5), 128 << 10);
    }

    #[test]
    fn the_size_after_an_index_is_estimated() {
        let mut sizer = log(5000, 1024);
        assert!(sizer.bytes_after(5000) <= 64 * 1024);
        let half = sizer.bytes_after(2500);
        assert!((2500 * 1024..=2564 * 1024).contains(&half), "{half}");
        sizer.record_truncation(4000);
        assert!(sizer.bytes_after(10) <= 1064 * 1024);
        assert_eq!(LogSizer::default().bytes_after(7), 0);
        let long = log(1_000_000, 1024).bytes_after(64);
        assert!(
            (999_000 * 1024..=1_000_000 * 1024).contains(&long),
            "the oldest sample is kept: {long}"
        );
    }

    #[test]
    fn the_number_of_samples_is_limited_and_estimates_stay_accurate() {
        let mut sizer = log(1_000_000, 1);
        assert!(sizer.samples.len() <= SAMPLES_MAX);
        let budget = LogBudget { retain_bytes: 50_000, retain_entries: 10_000_000 };
        let target = sizer.truncation_target(0, None, 1_000_000, budget).expect("over budget");
        assert!((949_900..=950_000).contains(&target), "{target}");
        sizer.record_truncation(target);
        assert_eq!(sizer.truncation_target(target, None, 1_000_000, budget), None);
    }
}
