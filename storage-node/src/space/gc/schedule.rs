//! The led ranges by what their next pass waits for, so that a round visits only those that are due or have changed.

use super::last_pass::{LastPass, Wait};
use rangedb_types::{RangeId, Timestamp};
use std::collections::{BTreeSet, HashMap};
use tokio::time::Instant;

/// What ends a wait.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Until {
    Time(Instant),
    SafePoint(Timestamp),
}

/// Invariant: `waits` has exactly the waits of `ranges`.
#[derive(Default)]
pub(super) struct Schedule {
    ranges: HashMap<RangeId, (LastPass, Wait)>,
    waits: BTreeSet<(Until, RangeId)>,
    next_round: BTreeSet<RangeId>,
}

impl Schedule {
    /// The ranges of a round. The caller removes each, and inserts those again that it still leads.
    pub(super) fn begin_round(
        &mut self,
        changed: Vec<RangeId>,
        now: Instant,
        safe_point: Timestamp,
    ) -> BTreeSet<RangeId> {
        let (mut due, last) = (std::mem::take(&mut self.next_round), RangeId(u64::MAX));
        due.extend(changed);
        let first = (Until::SafePoint(Timestamp::ZERO), RangeId(0));
        let by_time = self.waits.range(..=(Until::Time(now), last));
        let by_safe_point = self.waits.range(first..=(Until::SafePoint(safe_point), last));
        for (_, range_id) in by_time.chain(by_safe_point) {
            due.insert(*range_id);
        }
        due
    }

    pub(super) fn remove(&mut self, range_id: RangeId) -> Option<LastPass> {
        let (last, wait) = self.ranges.remove(&range_id)?;
        if let Some(time) = wait.time {
            self.waits.remove(&(Until::Time(time), range_id));
        }
        if let Some(safe_point) = wait.safe_point {
            self.waits.remove(&(Until::SafePoint(safe_point), range_id));
        }
        Some(last)
    }

    /// Adds a range that was removed. Without a wait it is a part of the next round.
    pub(super) fn insert(&mut self, range_id: RangeId, last: Option<LastPass>, wait: Option<Wait>) {
        if wait.is_none() {
            self.next_round.insert(range_id);
        }
        let (Some(last), wait) = (last, wait.unwrap_or_default()) else { return };
        self.waits.extend(wait.time.map(|time| (Until::Time(time), range_id)));
        self.waits.extend(wait.safe_point.map(|it| (Until::SafePoint(it), range_id)));
        self.ranges.insert(range_id, (last, wait));
    }
}

#[cfg(test)]
mod tests {
    use super::super::last_pass::RangeProgress;
    use super::super::pass::PassResult;
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_round_has_only_the_ranges_that_have_changed_or_are_due() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        let later = now + Duration::from_secs(9);
        let began = RangeProgress::example();
        let last = Some(LastPass::new(&PassResult::default(), &began, None, Duration::ZERO));
        (4..1_000).for_each(|id| schedule.insert(RangeId(id), last, Some(Wait::default())));
        schedule.insert(RangeId(1), None, None);
        schedule.insert(RangeId(2), last, Some(Wait { time: Some(later), safe_point: None }));
        let wait = Wait { time: None, safe_point: Some(Timestamp(5)) };
        schedule.insert(RangeId(3), last, Some(wait));
        let mut round = |changed, now, safe_point| -> Vec<u64> {
            let due = schedule.begin_round(changed, now, Timestamp(safe_point));
            due.into_iter().inspect(|id| _ = schedule.remove(*id)).map(RangeId::get).collect()
        };
        assert_eq!(round(vec![RangeId(77)], now, 4), [1, 77]);
        assert_eq!(round(Vec::new(), now, 5), [3]);
        assert_eq!(round(Vec::new(), later, 5), [2]);
        assert!(round(Vec::new(), later, 9).is_empty());
    }
}
