//! How much this node may add to one key space with a byte limit (docs/internals/caching.md#allowances).
//!
//! A write is pending from its admission until it is measured. Invariants: every admitted byte is pending or part of
//! the growth; ranges that come or leave do not increase what may be added.

use rangedb_types::RangeId;
use std::collections::HashMap;

/// One range with fixed bounds, in one term of this node as its leader. No other node writes to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LedRange {
    pub range_id: RangeId,
    pub version: u64,
    pub term: u64,
}

/// The bytes that each led range holds. `None`: the range is still led, but was not measured again.
pub type RangeSizes = HashMap<LedRange, Option<u64>>;

/// The writes to one led range, in bytes.
#[derive(Default)]
struct RangeAccount {
    /// The key space's bytes in this range at the last measurement. `None` before the first measurement, and after the
    /// leadership has ended.
    measured: Option<u64>,
    in_flight: u64,
    /// Bytes of the writes that were applied or have failed, but that the last measured size may not reflect yet.
    ended: u64,
    /// Bytes of the writes that had ended when the current measurement began. They are subtracted from `ended` when its
    /// result arrives.
    included: u64,
    /// Bytes of the writes that ended in placement's current round of allowances, and in the round before.
    recent: [u64; 2],
}

/// The growth of a key space through this node, and its limit.
#[derive(Default)]
pub(super) struct Allowance {
    /// Bytes that were added through this node, less those that were removed.
    pub(super) growth: i64,
    pub(super) growth_max: i64,
    /// If true, admitted writes count as growth in full, and freed bytes not at all. A commit may have used those bytes
    /// on another node, so only placement can tell whether they are free.
    pub(super) ignores_sizes: bool,
    /// The sum of `in_flight` and `ended` of all ranges.
    pending: u64,
    ranges: HashMap<LedRange, RangeAccount>,
}

impl Allowance {
    /// The allowance that is left after the measured writes; negative if they have exceeded it.
    pub(super) const fn unused_bytes(&self) -> i64 {
        self.growth_max.saturating_sub(self.growth)
    }

    /// The allowance that is left after all admitted writes, measured or not.
    pub(super) const fn available_bytes(&self) -> i64 {
        self.unused_bytes().saturating_sub_unsigned(self.pending)
    }

    /// The bytes that placement might miss when it adds up the sizes and unused allowances that nodes report. These are
    /// pending writes beyond the unused allowance, and recent writes to ranges without a measurement here, which
    /// another leader may have measured too early.
    pub(super) fn unmeasured_bytes(&self) -> u64 {
        let unmeasured = self.ranges.values().filter(|range| range.measured.is_none());
        let recent: u64 = unmeasured.map(|range| range.recent[0] + range.recent[1]).sum();
        recent + self.pending.saturating_sub(self.unused_bytes().max(0).unsigned_abs())
    }

    pub(super) fn begin_write(&mut self, range: LedRange, bytes: u64) {
        self.ranges.entry(range).or_default().in_flight += bytes;
        self.pending += bytes;
    }

    /// Records that a write was applied or has failed. Its bytes stay pending until a measurement shows which.
    pub(super) fn end_write(&mut self, range: LedRange, bytes: u64) {
        let account = self.ranges.get_mut(&range).expect("a range with writes in flight is kept");
        account.in_flight -= bytes;
        account.ended += bytes;
        account.recent[0] += bytes;
    }

    pub(super) fn begin_round(&mut self) {
        self.ranges.values_mut().for_each(|range| range.recent = [0, range.recent[0]]);
    }

    /// Notes which writes the next measurement of the key space's size will include, so call this before it takes its
    /// snapshot. Returns true if a range without a measured size was written.
    pub(super) fn begin_measurement(&mut self) -> bool {
        self.ranges.values_mut().for_each(|range| range.included = range.ended);
        self.ranges.values().any(|range| range.measured.is_none() && range.ended > 0)
    }

    /// Replaces pending writes by the measured growth of their ranges. If a range lacks the old or the new size, its
    /// writes count as growth in full.
    pub(super) fn end_measurement(&mut self, sizes: &RangeSizes) {
        for range in sizes.keys() {
            self.ranges.entry(*range).or_default();
        }
        for (range, account) in &mut self.ranges {
            let size = match sizes.get(range) {
                Some(None) => continue,
                size => size.copied().flatten(),
            };
            let (added, removed) = match (account.measured, size) {
                (Some(_), Some(_)) if self.ignores_sizes => (account.included, 0),
                (Some(before), Some(after)) => (after, before),
                // This is the range's first measurement. Writes in flight count as growth now: the size may already
                // include them, and no later difference between sizes would then show them.
                (None, Some(_)) => (account.ended + account.in_flight, 0),
                (_, None) => (account.included, 0),
            };
            self.growth =
                self.growth.saturating_add_unsigned(added).saturating_sub_unsigned(removed);
            let included = std::mem::take(&mut account.included);
            account.ended -= included;
            self.pending -= included;
            account.measured = size;
        }
        self.ranges.retain(|_, range| {
            range.measured.is_some() || range.in_flight + range.ended > 0 || range.recent != [0, 0]
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: LedRange = LedRange { range_id: RangeId(1), version: 1, term: 1 };

    /// Returns what is available afterwards.
    fn measure(allowance: &mut Allowance, sizes: &[(LedRange, Option<u64>)]) -> i64 {
        allowance.begin_measurement();
        allowance.end_measurement(&sizes.iter().copied().collect());
        allowance.available_bytes()
    }

    #[test]
    fn a_write_counts_in_full_until_a_measurement_includes_it() {
        let mut allowance = Allowance { growth_max: 100, ..Allowance::default() };
        measure(&mut allowance, &[(RANGE, Some(500))]);
        allowance.begin_write(RANGE, 30);
        assert_eq!(measure(&mut allowance, &[(RANGE, Some(500))]), 70, "in flight");
        allowance.begin_measurement();
        allowance.end_write(RANGE, 30);
        allowance.end_measurement(&[(RANGE, Some(500))].into());
        assert_eq!(allowance.available_bytes(), 70, "it ended after the snapshot");
        assert_eq!(measure(&mut allowance, &[(RANGE, None)]), 70, "not measured");
        assert_eq!(measure(&mut allowance, &[(RANGE, Some(510))]), 90, "it replaced 20 bytes");
        assert_eq!(measure(&mut allowance, &[(RANGE, Some(400))]), 200, "keys were deleted");
    }

    #[test]
    fn ranges_that_come_split_and_leave_do_not_increase_the_allowance() {
        let mut allowance = Allowance { growth_max: 100, ..Allowance::default() };
        let left = LedRange { version: 2, ..RANGE };
        let steps: [(_, &[_], _); 3] = [
            (RANGE, &[(RANGE, Some(500))], 90),
            (RANGE, &[(left, Some(200))], 80),
            (left, &[], 70),
        ];
        for (written, sizes, available) in steps {
            allowance.begin_write(written, 10);
            allowance.end_write(written, 10);
            assert_eq!(measure(&mut allowance, sizes), available);
        }
        for unmeasured in [30, 30, 0] {
            assert_eq!(allowance.unmeasured_bytes(), unmeasured);
            allowance.begin_round();
        }
        assert_eq!(measure(&mut allowance, &[]), 70);
        assert!(allowance.ranges.is_empty());
    }
}
