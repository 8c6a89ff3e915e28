//! The oracle of one term, and of several that follow each other.

use super::*;
use crate::oracle::MemberClock;
use crate::state::{Command, State};
use proptest::prelude::*;

/// A reading at which both clocks agree.
const fn at(now_ms: u64) -> ClockReading {
    reading(now_ms, now_ms)
}

const fn reading(now_ms: u64, passed_ms: u64) -> ClockReading {
    ClockReading { now_ms, at: MonotonicTime(Duration::from_millis(passed_ms)) }
}

/// The oracle after a predecessor that has crashed, with a window up to `until`.
fn after_crash(until: Timestamp, now: ClockReading) -> Oracle {
    Oracle::new_term(StoredWindow { until, lead_ms: Some(0), unused_from: None }, now)
}

fn extend(oracle: &mut Oracle, now: ClockReading) -> WindowExtension {
    let extension = oracle.due_extension(now).unwrap();
    oracle.window_committed(extension.until, Duration::ZERO);
    extension
}

fn committed(oracle: &mut Oracle, count: u32, now: ClockReading) -> Timestamp {
    oracle.allocate(count, now).unwrap_or_else(|| {
        extend(oracle, now);
        oracle.allocate(count, now).unwrap()
    })
}

#[test]
fn nothing_is_served_outside_the_window() {
    let mut oracle = after_crash(Timestamp::ZERO, at(5_000));
    assert_eq!(oracle.allocate(1, at(5_000)), None);
    let until = extend(&mut oracle, at(5_000)).until;
    assert_eq!(until.physical_ms(), 5_001 + WINDOW_MS);
    assert_eq!(oracle.allocate(10, at(5_000)), Some(Timestamp::new(5_000, 0)));
    assert_eq!(oracle.allocate(1, at(5_000)), Some(Timestamp::new(5_000, 10)));
    assert_eq!(oracle.allocate(1, at(5_001)), Some(Timestamp::new(5_001, 0)));
    assert_eq!(oracle.allocate(1, at(until.physical_ms())), None);
}

#[test]
fn a_term_begins_beyond_the_old_window() {
    let old_end = Timestamp::new(9_000, 77);
    let mut oracle = after_crash(old_end, at(5_000));
    assert_eq!(oracle.allocate(1, at(5_000)), None, "the old window must not be used");
    assert_eq!(committed(&mut oracle, 1, at(5_000)), old_end);
}

#[test]
fn after_a_crash_a_term_waits_for_the_clock_but_no_longer_than_the_lead() {
    let mut old = after_crash(Timestamp(1), at(5_000));
    let WindowExtension { until, lead_ms } = extend(&mut old, at(5_000));
    let window = StoredWindow { until, lead_ms: Some(lead_ms), unused_from: None };
    let wait_ms = |window, now| ms(Oracle::new_term(window, now).wait_left(now));
    assert_eq!([5_200, 6_201, 1_000].map(|now| wait_ms(window, at(now))), [1_001, 0, 1_201]);
    assert_eq!(wait_ms(StoredWindow { lead_ms: None, ..window }, at(1_000)), WINDOW_MS);
    // The window of a term that still waits has the usual lead, so that elections do not add up.
    let mut new = Oracle::new_term(window, at(5_200));
    assert_eq!(new.due_extension(at(5_200)), None);
    assert_eq!(extend(&mut new, at(5_800)).until, Timestamp::new(7_001, 0));
    assert_eq!(new.end(at(5_800)), None);
    assert_eq!(new.allocate(1, at(6_300)), Some(Timestamp::new(6_300, 0)));
}

#[test]
fn after_an_orderly_end_the_time_goes_on_without_a_wait_or_a_leap() {
    let mut old = after_crash(Timestamp::ZERO, at(5_000));
    let last = committed(&mut old, 1, at(5_000));
    let WindowEnd { until, unused_from } = old.end(at(5_000)).unwrap();
    assert_eq!((unused_from, old.allocate(1, at(5_000))), (last.next(), None));
    let window = StoredWindow { until, lead_ms: Some(3_001), unused_from: Some(unused_from) };
    // The old oracle goes on if its handover fails.
    for mut oracle in [Oracle::new_term(window, at(5_200)), old] {
        assert!(oracle.wait_left(at(5_200)).is_zero());
        assert_eq!(oracle.allocate(1, at(5_200)), None);
        assert!(extend(&mut oracle, at(5_200)).until > until);
        assert_eq!(oracle.allocate(1, at(5_200)), Some(Timestamp::new(5_200, 0)));
    }
}

#[test]
fn timestamps_keep_arriving_although_every_extension_is_slow() {
    for took_ms in [700, 2_100, 6_000] {
        let (mut oracle, mut running) = (after_crash(Timestamp(1), at(0)), None);
        for now_ms in (0..60_000).step_by(100) {
            if let Some((_, until)) = running.take_if(|(ends_ms, _)| *ends_ms <= now_ms) {
                oracle.window_committed(until, Duration::from_millis(took_ms));
            }
            let due = oracle.due_extension(at(now_ms));
            running = running.or(due.map(|due| (now_ms + took_ms, due.until)));
            let allocated = oracle.allocate(1, at(now_ms));
            assert!(allocated.is_some() || now_ms < 2 * took_ms, "{took_ms} at {now_ms}");
        }
    }
}

#[test]
fn a_clock_that_goes_back_takes_no_timestamps_back() {
    let mut oracle = after_crash(Timestamp::ZERO, at(5_000));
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
    let mut oracle = after_crash(Timestamp::ZERO, at(5_000));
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
    let ahead = after_crash(Timestamp::new(9_000, 0), at(5_000));
    assert!(!ahead.must_wait(BATCH_MAX, at(5_000)));
}

const HOUR: u64 = 3_600_000;

#[test]
fn time_advances_slowly_while_the_clock_is_behind() {
    // The clock is an hour ahead, and is corrected while this leader serves.
    let mut oracle = after_crash(Timestamp::ZERO, reading(9 * HOUR, 0));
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
    let mut oracle = after_crash(handed_out, reading(8 * HOUR, 0));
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
    /// A recent leader gives up its window.
    End {
        leader: usize,
    },
    /// One of the ends is committed, however late.
    CommitEnd {
        index: usize,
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
        1 => (0..3usize).prop_map(|leader| Step::End { leader }),
        2 => (0..3usize).prop_map(|index| Step::CommitEnd { index }),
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
        let (mut state, mut ends) = (State::default(), Vec::new());
        let mut leaders = vec![after_crash(Timestamp::ZERO, reading(wall_ms, 0))];
        let mut handed_out_end = Timestamp::ZERO;
        for step in steps {
            let now = clock.check(wall_ms, mono(passed_ms)).reading;
            let latest = leaders.len() - 1;
            let nth = |back: usize| latest.saturating_sub(back);
            match step {
                Step::Ask { leader, count } => {
                    let at = nth(leader);
                    if let Some(first) = leaders[at].allocate(count, now)
                        && at == latest
                    {
                        prop_assert!(first >= handed_out_end, "{first} after {handed_out_end}");
                        handed_out_end = Timestamp(first.0 + u64::from(count.min(BATCH_MAX)));
                        prop_assert!(handed_out_end <= state.timestamps_until(), "outside the window");
                    }
                }
                Step::Elect => leaders.push(Oracle::new_term(state.stored_window(), now)),
                Step::Extend { leader } => {
                    let at = nth(leader);
                    if let Some(WindowExtension { until, lead_ms }) = leaders[at].due_extension(now)
                        && at == latest
                    {
                        state.apply(&Command::ReserveTimestamps { until, lead_ms });
                        leaders[at].window_committed(state.timestamps_until(), Duration::ZERO);
                    }
                }
                Step::End { leader } => ends.extend(leaders[nth(leader)].end(now)),
                Step::CommitEnd { index } => {
                    if let Some(end) = ends.iter().rev().nth(index) {
                        state.apply(&Command::EndTimestamps(*end));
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
