//! Allocates the timestamps of one leadership term. Pure: the clock is an argument.

use super::clock::{ClockReading, ms};
pub use crate::state::WINDOW_MS;
use rangedb_types::timestamp::{ALIGNMENT, LOGICAL_BITS};
use rangedb_types::{Timestamp, planted};

/// Maximum number of timestamps in one batch.
pub const BATCH_MAX: u32 = 1 << 20;
/// How far large batches may take the timestamps ahead of the oracle's time. Locks and values expire that much early.
const LEAD_MS_MAX: u64 = 50;
/// An oracle that is ahead of the clock advances by one millisecond in this many. That is slow enough for the clock to
/// catch up, and fast enough for everything that expires by the oracle's time, such as the locks of a client that
/// failed.
const SLOWDOWN: u64 = 2;

/// An extension of the committed window, at least up to `until`, which the quorum has to commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowExtension {
    pub until: Timestamp,
}

/// The oracle of one leader in one term.
///
/// Invariants: `next <= window_end`, except at the beginning of a term, while the window is being extended. All
/// timestamps of earlier terms are below the `window_end` with which the term began. All timestamps of this term are at
/// or above it, and inside the committed window. The time always advances and never goes back: it is the clock's, or
/// advances slowly from `last_clock` while the clock is behind.
#[derive(Clone, Copy, Debug)]
pub struct Oracle {
    next: Timestamp,
    window_end: Timestamp,
    /// The last reading at which the clock was not behind, or the beginning of the term.
    last_clock: ClockReading,
}

impl Oracle {
    /// Begins a term. `window_end` is the end of the committed window, read after leadership was confirmed in this
    /// term.
    pub fn new_term(window_end: Timestamp, now: ClockReading) -> Self {
        let next = window_end.max(start_of(now.now_ms));
        let last_clock = ClockReading { now_ms: next.physical_ms(), at: now.at };
        Self { next, window_end, last_clock }
    }

    /// Allocates `count` consecutive timestamps, and returns the first.
    /// If they do not fit in the committed window, returns the extension that they need.
    pub fn allocate(
        &mut self,
        count: u32,
        now: ClockReading,
    ) -> Result<Timestamp, WindowExtension> {
        let count = u64::from(count.clamp(1, BATCH_MAX));
        if planted!("oracle-follows-clock-back") && now.now_ms < self.last_clock.now_ms {
            (self.next, self.last_clock) = (start_of(now.now_ms), now);
        }
        let time_ms = self.time_ms(now);
        if time_ms == now.now_ms {
            self.last_clock = now;
        }
        let first = self.next.max(start_of(time_ms));
        let end = Timestamp(first.0.saturating_add(count));
        if end > self.window_end {
            return Err(WindowExtension { until: window_after(end) });
        }
        self.next = end;
        Ok(first)
    }

    /// True if a batch must wait, because aligned timestamps are requested faster than the time provides them. Small
    /// batches never wait.
    pub fn must_wait(&self, count: u32, now: ClockReading) -> bool {
        let end = Timestamp(self.next.0.saturating_add(count.into()));
        u64::from(count) >= ALIGNMENT
            && end.physical_ms() > self.time_ms(now).saturating_add(LEAD_MS_MAX)
    }

    /// Skips all timestamps up to this one. The time advances from there as after a term that began ahead of the clock.
    pub fn skip_to(&mut self, timestamp: Timestamp, now: ClockReading) {
        if timestamp >= self.next {
            *self = Self { window_end: self.window_end, ..Self::new_term(timestamp.next(), now) };
        }
    }

    /// Records that the quorum has committed, in this term, a window up to `until`.
    pub fn window_committed(&mut self, until: Timestamp) {
        self.window_end = self.window_end.max(until);
    }

    /// The window to request if the present one is nearly used up.
    pub fn due_extension(&self, now: ClockReading) -> Option<WindowExtension> {
        let now = self.next.max(start_of(self.time_ms(now)));
        let left_ms = self.window_end.physical_ms().saturating_sub(now.physical_ms());
        (left_ms < WINDOW_MS / 2).then(|| WindowExtension { until: window_after(now) })
    }

    /// The clock's time, or the oracle's own time if that is ahead.
    fn time_ms(&self, now: ClockReading) -> u64 {
        let passed_ms = ms(now.at.since(self.last_clock.at));
        now.now_ms.max(self.last_clock.now_ms.saturating_add(passed_ms / SLOWDOWN))
    }
}

/// The first timestamp of a millisecond.
fn start_of(now_ms: u64) -> Timestamp {
    const LATEST_MS: u64 = u64::MAX >> LOGICAL_BITS;
    Timestamp(now_ms.min(LATEST_MS) << LOGICAL_BITS)
}

fn window_after(timestamp: Timestamp) -> Timestamp {
    start_of(timestamp.physical_ms() + 1 + WINDOW_MS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oracle::MemberClock;
    use proptest::prelude::*;
    use rangedb_types::MonotonicTime;
    use std::time::Duration;

    /// A reading at which both clocks agree.
    const fn at(now_ms: u64) -> ClockReading {
        reading(now_ms, now_ms)
    }

    const fn reading(now_ms: u64, passed_ms: u64) -> ClockReading {
        ClockReading { now_ms, at: MonotonicTime(Duration::from_millis(passed_ms)) }
    }

    fn committed(oracle: &mut Oracle, count: u32, now: ClockReading) -> Timestamp {
        loop {
            match oracle.allocate(count, now) {
                Ok(first) => return first,
                Err(WindowExtension { until }) => oracle.window_committed(until),
            }
        }
    }

    #[test]
    fn nothing_is_served_outside_the_window() {
        let mut oracle = Oracle::new_term(Timestamp::ZERO, at(5_000));
        let WindowExtension { until } = oracle.allocate(1, at(5_000)).unwrap_err();
        assert!(until.physical_ms() >= 5_000 + WINDOW_MS);
        oracle.window_committed(until);
        assert_eq!(oracle.allocate(10, at(5_000)), Ok(Timestamp::new(5_000, 0)));
        assert_eq!(oracle.allocate(1, at(5_000)), Ok(Timestamp::new(5_000, 10)));
        assert_eq!(oracle.allocate(1, at(5_001)), Ok(Timestamp::new(5_001, 0)));
        assert!(oracle.allocate(1, at(until.physical_ms())).is_err());
    }

    #[test]
    fn a_term_begins_beyond_the_old_window() {
        let old_end = Timestamp::new(9_000, 77);
        let mut oracle = Oracle::new_term(old_end, at(5_000));
        assert!(oracle.allocate(1, at(5_000)).is_err(), "the old window must not be used");
        assert_eq!(committed(&mut oracle, 1, at(5_000)), old_end);
    }

    #[test]
    fn a_clock_that_goes_back_takes_no_timestamps_back() {
        let mut oracle = Oracle::new_term(Timestamp::ZERO, at(5_000));
        let before = committed(&mut oracle, 1, at(5_000));
        let back = reading(1_000, 5_000);
        assert_eq!(committed(&mut oracle, 1, back), before.next());
        // The counter overflows into the next millisecond.
        let many = committed(&mut oracle, BATCH_MAX, back);
        for _ in 0..8 {
            committed(&mut oracle, BATCH_MAX, back);
        }
        assert!(committed(&mut oracle, 1, back) > many);
    }

    #[test]
    fn aligned_timestamps_do_not_take_the_time_ahead() {
        let mut oracle = Oracle::new_term(Timestamp::ZERO, at(5_000));
        let mut batches = 0;
        while !oracle.must_wait(4096, at(5_000)) {
            let first = committed(&mut oracle, 4096, at(5_000));
            assert!(first.physical_ms() <= 5_000 + LEAD_MS_MAX);
            batches += 1;
        }
        assert!(batches >= 64 * LEAD_MS_MAX, "{batches}");
        assert!(!oracle.must_wait(100, at(5_000)), "other requests go on");
        assert!(!oracle.must_wait(BATCH_MAX, at(5_005)));
        // A term that begins ahead of the clock has its own time.
        let ahead = Oracle::new_term(Timestamp::new(9_000, 0), at(5_000));
        assert!(!ahead.must_wait(BATCH_MAX, at(5_000)));
    }

    const HOUR: u64 = 3_600_000;

    #[test]
    fn time_advances_slowly_while_the_clock_is_behind() {
        // The clock is an hour ahead, and is corrected while this leader serves.
        let mut oracle = Oracle::new_term(Timestamp::ZERO, reading(9 * HOUR, 0));
        committed(&mut oracle, 1, reading(9 * HOUR + 10, 10));
        let mut now_ms = |passed_ms| {
            let corrected = reading(8 * HOUR + passed_ms, passed_ms);
            committed(&mut oracle, 1, corrected).physical_ms()
        };
        // Requests at intervals that are shorter than the oracle's step, and after a long pause.
        for passed_ms in 10..1_010 {
            now_ms(passed_ms);
        }
        assert_eq!(now_ms(1_010), 9 * HOUR + 10 + 500);
        assert_eq!(now_ms(HOUR + 10), 9 * HOUR + 10 + HOUR / 2);
        // After twice the time that the oracle was ahead, the clock has caught up, and the oracle follows it again.
        assert_eq!(now_ms(2 * HOUR - 10), 10 * HOUR);
        assert_eq!(now_ms(3 * HOUR), 11 * HOUR);
    }

    #[test]
    fn time_advances_in_a_term_that_begins_ahead_of_the_clock() {
        let handed_out = Timestamp::new(9 * HOUR, 5);
        let mut oracle = Oracle::new_term(handed_out, reading(8 * HOUR, 0));
        assert_eq!(committed(&mut oracle, 1, reading(8 * HOUR, 0)), handed_out);
        let later = committed(&mut oracle, 1, reading(8 * HOUR + 10_000, 10_000));
        assert_eq!(later.physical_ms(), 9 * HOUR + 5_000);
    }

    /// Events in a quorum with failing members and wrong clocks.
    #[derive(Clone, Debug)]
    enum Step {
        /// A request to a recent leader, which may have been replaced.
        Ask {
            leader: usize,
            count: u32,
        },
        /// A new leader, which reads the committed window.
        Elect,
        /// A recent leader proposes its window. That succeeds only if it still leads.
        Extend {
            leader: usize,
        },
        /// The wall clock jumps forwards or backwards.
        Clock {
            forward: bool,
            ms: u64,
        },
        Pass {
            ms: u64,
        },
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            5 => (0..3usize, 1..300_000u32).prop_map(|(leader, count)| Step::Ask { leader, count }),
            1 => Just(Step::Elect),
            4 => (0..3usize).prop_map(|leader| Step::Extend { leader }),
            1 => (any::<bool>(), 0..10_000_000u64)
                .prop_map(|(forward, ms)| Step::Clock { forward, ms }),
            2 => (0..5_000u64).prop_map(|ms| Step::Pass { ms }),
        ];
        prop::collection::vec(step, 1..200)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(400))]

        /// A batch counts only if its leader still leads, which is what the confirmation of leadership ensures. Then
        /// the batches of all leaders follow each other.
        #[test]
        fn timestamps_never_go_back_and_never_come_twice(steps in steps()) {
            let (mut wall_ms, mut passed_ms) = (1_000_000_000u64, 0u64);
            let mono = |ms| MonotonicTime(Duration::from_millis(ms));
            let mut clock = MemberClock::new(wall_ms, mono(0));
            let mut replicated = Timestamp::ZERO;
            let mut leaders: Vec<Oracle> = vec![Oracle::new_term(replicated, reading(wall_ms, 0))];
            let mut handed_out_end = Timestamp::ZERO;
            for step in steps {
                let now = clock.check(wall_ms, mono(passed_ms)).reading;
                let latest = leaders.len() - 1;
                let nth = |back: usize| latest.saturating_sub(back);
                match step {
                    Step::Ask { leader, count } => {
                        let at = nth(leader);
                        if let Ok(first) = leaders[at].allocate(count, now)
                            && at == latest
                        {
                            prop_assert!(first >= handed_out_end, "{first} after {handed_out_end}");
                            handed_out_end = Timestamp(first.0 + u64::from(count.min(BATCH_MAX)));
                            prop_assert!(handed_out_end <= replicated, "outside the window");
                        }
                    }
                    Step::Elect => leaders.push(Oracle::new_term(replicated, now)),
                    Step::Extend { leader } => {
                        let at = nth(leader);
                        if let Some(WindowExtension { until }) = leaders[at].due_extension(now)
                            && at == latest
                        {
                            replicated = replicated.max(until);
                            leaders[at].window_committed(replicated);
                        }
                    }
                    Step::Clock { forward: true, ms } => wall_ms += ms,
                    Step::Clock { forward: false, ms } => wall_ms -= ms.min(wall_ms),
                    Step::Pass { ms } => {
                        wall_ms += ms;
                        passed_ms += ms;
                    }
                }
            }
        }
    }
}
