//! The tier that follows from the use of a range (`docs/internals/cold-data.md`).
//!
//! Invariant: a decision lasts until the opposite one. So a move is not undone when it changes the range's leader,
//! which reports no load at first.

use rangedb_types::{MonotonicTime, Tier};
use std::time::Duration;

/// A range is busy while it serves at least this many requests a second.
pub(super) const BUSY_REQUESTS_MIN: u64 = 100;

/// How long a range must be busy to become hot, unless `cold_after` is shorter.
const HOT_AFTER: Duration = Duration::from_secs(60);

/// What the reports of a range have shown in this leadership term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    /// Cold while the range is idle, hot while it is busy, and `None` in between.
    tendency: Option<Tier>,
    since: MonotonicTime,
    /// The last tendency that lasted long enough.
    decided: Option<Tier>,
}

impl Usage {
    /// The usage after a report of so many requests a second.
    pub(super) fn after(
        self,
        requests: u64,
        cold_after: Option<Duration>,
        now: MonotonicTime,
    ) -> Self {
        let tendency = match requests {
            0 => Some(Tier::Cold),
            BUSY_REQUESTS_MIN.. => Some(Tier::Hot),
            _ => None,
        };
        if tendency == self.tendency {
            return self;
        }
        Self { tendency, since: now, decided: cold_after.and_then(|it| self.tier(it, now)) }
    }

    /// `None` if the range has been neither idle nor busy for long enough.
    pub(super) fn tier(self, cold_after: Duration, now: MonotonicTime) -> Option<Tier> {
        let has_lasted = self.decided_at(cold_after).is_some_and(|at| now >= at);
        self.tendency.filter(|_| has_lasted).or(self.decided)
    }

    /// When the present tendency has lasted long enough.
    pub(super) fn decided_at(self, cold_after: Duration) -> Option<MonotonicTime> {
        let needed = match self.tendency? {
            Tier::Hot => HOT_AFTER.min(cold_after),
            Tier::Cold => cold_after,
        };
        Some(MonotonicTime(self.since.0.saturating_add(needed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    /// The tier at a second, after reports of (second, requests a second).
    fn tier(reports: &[(u64, u64)], second: u64) -> Option<Tier> {
        let at = |second| MonotonicTime(Duration::from_secs(second));
        let usage = reports.iter().fold(Usage::default(), |usage, (second, requests)| {
            usage.after(*requests, Some(HOUR), at(*second))
        });
        usage.tier(HOUR, at(second))
    }

    #[test]
    fn a_range_becomes_cold_after_an_idle_time_without_a_break() {
        assert_eq!(tier(&[(100, 0), (2_000, 0)], 3_699), None);
        assert_eq!(tier(&[(100, 0), (2_000, 0)], 3_700), Some(Tier::Cold));
        assert_eq!(tier(&[(100, 0), (2_000, 1), (2_005, 0)], 3_700), None);
        assert_eq!(tier(&[(100, 5)], 9_000), None);
    }

    #[test]
    fn a_decision_lasts_until_the_opposite_one() {
        assert_eq!(tier(&[(0, 0), (4_000, 500), (4_059, 50)], 9_000), Some(Tier::Cold));
        assert_eq!(tier(&[(0, 0), (4_000, 500)], 4_060), Some(Tier::Hot));
        assert_eq!(tier(&[(0, 0), (4_000, 500), (4_060, 0)], 7_659), Some(Tier::Hot));
        assert_eq!(tier(&[(0, 0), (4_000, 500), (4_060, 0)], 7_660), Some(Tier::Cold));
    }
}
