//! The time of a call. Servers divide it only here (`docs/internals/gateway.md`).
//!
//! A write that is still running at its deadline has an unknown outcome, which is the worst result for its caller. So
//! a call stops waiting early enough for the steps that are under way to end:
//!
//! ```text
//! arrival                                  waits_end      deadline   timeout of the caller
//!    |-- waits, and new attempts may begin ----|-- outcome --|-- answer --|
//! ```
//!
//! For example, a call with a timeout of 5 s stops waiting after 4.5 s, and is answered after 4.9 s at the latest.

use std::time::Duration;
use tokio::time::Instant;

/// An answer leaves a tenth of the timeout early, but at most this much. It then reaches the caller before the
/// transport cancels the call, even on a busy machine.
const ANSWER_MARGIN_MAX: Duration = Duration::from_millis(100);
/// A tenth of a call's time, but at most this much, is kept for deciding its outcome.
const OUTCOME_TIME_MAX: Duration = Duration::from_millis(400);
/// Between distant servers, this many round trips are kept instead: the way to a leader, two timestamps with their
/// quorum rounds, the replication, and the way to the caller.
const OUTCOME_ROUND_TRIPS: u32 = 7;

/// When a call stops waiting, and when it is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// No wait for a key, a turn or a leader lasts beyond this time, and no failed attempt is repeated after it.
    pub waits_end: Instant,
    /// Until then, the call may finish the steps of a commit, and find out whether an attempt was applied.
    pub deadline: Instant,
}

impl Budget {
    /// The budget of work that begins at `now`, and must be answered by `end`. `round_trip` is the longest between
    /// servers, and the caller may be as far away. The first half of the time can always be used for waiting.
    pub fn new(now: Instant, end: Instant, round_trip: Duration) -> Self {
        let time = end.saturating_duration_since(now);
        let for_outcome = (time / 10).min(OUTCOME_TIME_MAX);
        let for_distance = (OUTCOME_ROUND_TRIPS * round_trip).min(time / 2);
        Self {
            waits_end: end - for_outcome.max(for_distance),
            deadline: end - round_trip.min(time / 20),
        }
    }

    pub fn may_wait(self) -> bool {
        Instant::now() < self.waits_end
    }

    /// How much time a call may spend on lost attempts before it reserves its keys: 0.8 s of five seconds. It grows with
    /// the distance, as the cost of a reservation does.
    pub fn patience(self) -> Duration {
        2 * (self.deadline - self.waits_end)
    }
}

/// The budget of work that begins now and was only given a deadline, such as a read or a step of a job.
impl From<Instant> for Budget {
    fn from(deadline: Instant) -> Self {
        Self::new(Instant::now(), deadline, Duration::ZERO)
    }
}

/// How much of a caller's timeout a server may use, if it is `round_trip` away from that caller.
pub fn time_to_answer(timeout: Duration, round_trip: Duration) -> Duration {
    timeout - (round_trip + (timeout / 10).min(ANSWER_MARGIN_MAX)).min(timeout / 2)
}

/// The end of a preparation that its call can do without, such as a reservation or a check ahead. The other half of
/// the time is left for the call itself.
pub fn halfway(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_keeps_time_for_its_outcome_and_its_answer() {
        let (now, millis) = (Instant::now(), Duration::from_millis);
        for (timeout, round_trip, waits_end, deadline) in [
            (0, 400, 0, 0),
            (100, 0, 81, 90),
            (5000, 0, 4500, 4900),
            (5000, 100, 4200, 4800),
            (5000, 400, 2450, 4655),
            (60_000, 400, 57_100, 59_500),
        ] {
            let time = time_to_answer(millis(timeout), Duration::ZERO);
            let expected =
                Budget { waits_end: now + millis(waits_end), deadline: now + millis(deadline) };
            assert_eq!(Budget::new(now, now + time, millis(round_trip)), expected, "{timeout}");
        }
    }

    #[test]
    fn a_distant_server_answers_earlier_but_gets_half_of_the_time() {
        let millis = Duration::from_millis;
        let times = [2000, 600].map(|timeout| time_to_answer(millis(timeout), millis(400)));
        assert_eq!(times, [millis(1500), millis(300)]);
    }
}
