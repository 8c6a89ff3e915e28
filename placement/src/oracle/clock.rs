//! Checks the wall clock of a placement member.
//!
//! Every reading is checked against the monotonic clock, and regularly against the clocks of the other members.
//! Invariant: an accepted time is at most [`CLOCK_DIFFERENCE_MAX`] ahead of the last accepted time plus the time that
//! has passed, unless most members agree on it, or it is a lasting step of a sole voter's clock: timestamps that were
//! allocated cannot be taken back.

use rangedb_types::MonotonicTime;
use std::time::Duration;

/// How far the wall clock may differ from the other members' clocks, and how far it may be ahead of the monotonic
/// clock.
pub const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(5);
/// The largest step ahead that a sole voter follows. A virtual machine that has slept sees such a step. A wrong clock is
/// just as steady, so this also limits the harm that one step can do.
const STEP_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// How long the clock must run steadily after a step before it is followed.
const STEP_WAIT: Duration = Duration::from_secs(60);

/// A time of day, and the monotonic time at which it was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// Milliseconds since the Unix epoch.
    pub now_ms: u64,
    pub at: MonotonicTime,
}

impl ClockReading {
    /// The time of day at a later monotonic time.
    fn time_at(self, at: MonotonicTime) -> u64 {
        self.now_ms.saturating_add(ms(at.since(self.at)))
    }
}

/// The result of checking the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckedTime {
    pub reading: ClockReading,
    /// True if the wall clock was rejected. `reading` then continues from the last accepted time.
    pub rejected: bool,
}

/// The last accepted reading of a member's wall clock.
#[derive(Clone, Copy, Debug)]
pub struct MemberClock {
    accepted: ClockReading,
    /// True if the last comparison included clocks of other members.
    has_peers: bool,
    /// The first reading after a step ahead that is followed if it lasts.
    step: Option<ClockReading>,
}

impl MemberClock {
    /// Accepts the present wall clock, because there is nothing yet to compare it with.
    pub const fn new(wall_ms: u64, at: MonotonicTime) -> Self {
        Self { accepted: ClockReading { now_ms: wall_ms, at }, has_peers: false, step: None }
    }

    /// True if the last comparison was with other members' clocks.
    pub const fn has_peers(&self) -> bool {
        self.has_peers
    }

    /// True if the wall clock is rejected only until its step has lasted for [`STEP_WAIT`].
    pub const fn has_pending_step(&self) -> bool {
        self.step.is_some()
    }

    /// Returns the wall clock's time if it is accepted, otherwise the last accepted time plus the time that has passed.
    /// A member without peers also accepts a clock that went back: it may have been corrected, and timestamps do not go
    /// back. It accepts a step ahead of up to [`STEP_MAX`] after [`STEP_WAIT`].
    pub fn check(&mut self, wall_ms: u64, at: MonotonicTime) -> CheckedTime {
        let (expected_ms, difference_max_ms) =
            (self.accepted.time_at(at), ms(CLOCK_DIFFERENCE_MAX));
        let is_ahead = wall_ms > expected_ms.saturating_add(difference_max_ms);
        let is_behind = wall_ms.saturating_add(difference_max_ms) < expected_ms;
        let reading = ClockReading { now_ms: wall_ms, at };
        let may_follow = is_ahead
            && !self.has_peers
            && wall_ms - expected_ms <= ms(STEP_MAX + CLOCK_DIFFERENCE_MAX);
        let steady = self.step.filter(|it| it.time_at(at).abs_diff(wall_ms) <= difference_max_ms);
        self.step = may_follow.then_some(steady.unwrap_or(reading));
        let has_lasted = self.step.take_if(|step| at.since(step.at) >= STEP_WAIT).is_some();
        if (is_ahead && !has_lasted) || (is_behind && self.has_peers) {
            return CheckedTime {
                reading: ClockReading { now_ms: expected_ms, at },
                rejected: true,
            };
        }
        // After a large step back the accepted time is kept, so that the step forward again is no jump.
        if !is_behind {
            self.accepted = reading;
        }
        CheckedTime { reading, rejected: false }
    }

    /// Compares the wall clock with the clocks of the other members that answered, all read at the same moment. Returns
    /// the median. If the wall clock differs from it, the time continues from the median until the next comparison.
    ///
    /// If two clocks differ, the one that agrees with the accepted time is right. At the first comparison it is the
    /// earlier one, because an oracle that is behind can catch up, and one that is ahead cannot go back.
    pub fn compare(&mut self, wall_ms: u64, at: MonotonicTime, others_ms: &[u64]) -> u64 {
        if others_ms.is_empty() {
            self.has_peers = false;
            return wall_ms;
        }
        let mut clocks = others_ms.to_vec();
        clocks.push(wall_ms);
        if clocks.len().is_multiple_of(2) && self.has_peers {
            clocks.push(self.accepted.time_at(at));
        }
        clocks.sort_unstable();
        let common_ms = clocks[(clocks.len() - 1) / 2];
        let is_right = wall_ms.abs_diff(common_ms) <= ms(CLOCK_DIFFERENCE_MAX);
        let now_ms = if is_right { wall_ms } else { common_ms };
        *self = Self { accepted: ClockReading { now_ms, at }, has_peers: true, step: None };
        common_ms
    }
}

pub(super) fn ms(period: Duration) -> u64 {
    u64::try_from(period.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;
    /// Any time of day.
    const NOON: u64 = 10 * DAY;

    const fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_millis(ms))
    }

    fn read(clock: &mut MemberClock, wall_ms: u64, at_ms: u64) -> (u64, bool) {
        let time = clock.check(wall_ms, at(at_ms));
        assert_eq!(time.reading.at, at(at_ms));
        (time.reading.now_ms, time.rejected)
    }

    #[test]
    fn a_clock_that_jumps_far_ahead_is_rejected() {
        let mut clock = MemberClock::new(NOON, at(0));
        assert_eq!(read(&mut clock, NOON + DAY, 500), (NOON + 500, true));
        // Also if the clock stays ahead for some seconds.
        assert_eq!(read(&mut clock, NOON + DAY + 3_000, 3_500), (NOON + 3_500, true));
        // A corrected clock is accepted again.
        assert_eq!(read(&mut clock, NOON + 4_100, 4_000), (NOON + 4_100, false));
    }

    /// Reads a clock that is so far ahead at this monotonic time.
    fn is_followed(clock: &mut MemberClock, ahead_ms: u64, at_ms: u64) -> bool {
        let (now_ms, rejected) = read(clock, NOON + at_ms + ahead_ms, at_ms);
        assert_eq!(now_ms, NOON + at_ms + if rejected { 0 } else { ahead_ms });
        !rejected
    }

    #[test]
    fn a_sole_voter_follows_a_step_of_up_to_a_day_after_a_minute() {
        for step_ms in [20_000, DAY / 3, DAY] {
            let mut clock = MemberClock::new(NOON, at(0));
            let followed = [1_000, 60_999, 61_000, 61_001].map(|at_ms| {
                clock.compare(NOON + at_ms + step_ms, at(at_ms), &[]);
                is_followed(&mut clock, step_ms, at_ms)
            });
            assert_eq!(followed, [false, false, true, true]);
        }
    }

    #[test]
    fn a_correction_or_another_step_begins_the_minute_again() {
        for between_ms in [0, 40_000, 2 * DAY] {
            let mut clock = MemberClock::new(NOON, at(0));
            assert!(!is_followed(&mut clock, 20_000, 0));
            assert_eq!(is_followed(&mut clock, between_ms, 30_000), between_ms == 0);
            let followed = [40_000, 99_999, 100_000].map(|ms| is_followed(&mut clock, 20_000, ms));
            assert_eq!(followed, [false, false, true]);
        }
    }

    #[test]
    fn a_step_of_more_than_a_day_or_of_one_member_among_others_is_never_followed() {
        for (step_ms, others_ms) in [(DAY + 60_000, &[][..]), (20_000, &[NOON, NOON])] {
            let mut clock = MemberClock::new(NOON, at(0));
            clock.compare(NOON, at(0), others_ms);
            assert_eq!([0, 60_000, DAY].map(|ms| is_followed(&mut clock, step_ms, ms)), [false; 3]);
        }
    }

    #[test]
    fn a_long_pause_is_no_jump() {
        let mut clock = MemberClock::new(NOON, at(0));
        assert_eq!(read(&mut clock, NOON + DAY, DAY), (NOON + DAY, false));
    }

    #[test]
    fn a_lone_members_clock_may_be_corrected_and_back_and_forth_is_no_jump() {
        let mut clock = MemberClock::new(NOON, at(0));
        assert_eq!(clock.compare(NOON + 500, at(500), &[]), NOON + 500);
        assert_eq!(read(&mut clock, NOON - DAY, 1_000), (NOON - DAY, false));
        assert_eq!(read(&mut clock, NOON + 2_000, 2_000), (NOON + 2_000, false));
        assert!(read(&mut clock, NOON + 22_000, 2_000).1);
    }

    #[test]
    fn a_member_whose_clock_is_a_day_ahead_follows_the_others() {
        let mut clock = MemberClock::new(NOON + DAY, at(0));
        assert_eq!(clock.compare(NOON + DAY, at(0), &[NOON + 20, NOON - 30]), NOON + 20);
        assert_eq!(read(&mut clock, NOON + DAY + 700, 700), (NOON + 720, true));
        // A corrected clock is accepted at once.
        assert_eq!(read(&mut clock, NOON + 900, 900), (NOON + 900, false));
        assert_eq!(
            clock.compare(NOON + 1_000, at(1_000), &[NOON + 1_020, NOON + 970]),
            NOON + 1_000
        );
    }

    #[test]
    fn a_step_that_all_members_make_is_followed_at_the_next_comparison() {
        for stepped in [NOON + DAY, NOON - DAY] {
            let mut clock = MemberClock::new(NOON, at(0));
            clock.compare(NOON, at(0), &[NOON, NOON]);
            assert_eq!(read(&mut clock, stepped, 10), (NOON + 10, true));
            clock.compare(stepped, at(20), &[stepped, stepped]);
            assert_eq!(read(&mut clock, stepped + 10, 30), (stepped + 10, false));
        }
    }

    #[test]
    fn of_two_clocks_the_earlier_is_right_until_one_was_accepted() {
        for (own, other) in [(NOON + DAY, NOON), (NOON, NOON + DAY)] {
            let mut clock = MemberClock::new(own, at(0));
            assert_eq!(clock.compare(own, at(0), &[other]), NOON);
        }
        // Three clocks agreed. Then one member is missing, and another clock goes back by a day.
        let mut clock = MemberClock::new(NOON, at(0));
        clock.compare(NOON, at(0), &[NOON, NOON]);
        assert_eq!(clock.compare(NOON + 500, at(500), &[NOON - DAY]), NOON + 500);
        assert_eq!(read(&mut clock, NOON + 600, 600), (NOON + 600, false));
    }
}
