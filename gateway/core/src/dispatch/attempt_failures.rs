//! Selects the failure that a retried operation reports.
//!
//! An attempt that begins shortly before the deadline may fail only because too little time is left: it reports that
//! placement or a range is unavailable. Then the failure of an earlier attempt says more about the actual cause.
//! The same holds for an operation that conflicts have delayed, and that then times out in the queue of a contended key,
//! or while its range changes its leader.

use crate::errors::Failure;
use rangedb_proto::internal::{KEYS_HELD, names_other_writers};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

/// An attempt that begins in the last tenth of an operation's time may fail merely because the deadline is near. This
/// constant caps the length of that final phase.
const FINAL_PHASE_MAX: Duration = Duration::from_millis(100);
/// After a conflict the final phase is the second half of the time, and at most this long: a move of a leader takes less.
const FINAL_PHASE_AFTER_CONFLICT_MAX: Duration = Duration::from_secs(1);
/// What a write needs of its time: a way to its leader and back, two timestamps with their quorum rounds, and its
/// replication.
const WRITE_ROUND_TRIPS: u32 = 6;

/// The failures of an operation's attempts.
#[derive(Debug)]
pub struct AttemptFailures {
    /// An attempt that begins at or after this time may fail merely because the deadline is near.
    pub final_phase: Instant,
    /// The failure to report.
    pub reported: Option<Failure>,
    began: Instant,
    deadline: Instant,
}

impl AttemptFailures {
    pub fn new(began: Instant, deadline: Instant) -> Self {
        let length = (deadline.saturating_duration_since(began) / 10).min(FINAL_PHASE_MAX);
        Self { final_phase: deadline - length, reported: None, began, deadline }
    }

    /// Records the failure of an attempt that began at `began`. Returns the failure to report if this was the last
    /// attempt.
    pub fn add(&mut self, began: Instant, failure: Failure) -> Failure {
        let final_phase = match self.conflict() {
            Some(_) => self.deadline - self.half_time().min(FINAL_PHASE_AFTER_CONFLICT_MAX),
            None => self.final_phase,
        };
        let lacked_time = began >= final_phase
            && !is_behind_writers(&failure)
            && matches!(
                failure,
                Failure::PlacementUnavailable { .. } | Failure::RangeUnavailable { .. }
            );
        let has_queued =
            matches!(&failure, Failure::RangeUnavailable { why, .. } if why == KEYS_HELD);
        match &self.reported {
            Some(before) if lacked_time => before.clone(),
            Some(locked @ Failure::KeyLocked { .. }) if has_queued => locked.clone(),
            Some(before) if has_queued && is_behind_writers(before) => before.clone(),
            _ => self.reported.insert(failure).clone(),
        }
    }

    /// Fails with the last conflict if another attempt of a write could not end before the deadline. Its outcome would
    /// be unknown, while that of the conflict is certain. The first half of the time is always used.
    pub fn check_time_after_conflict(
        &self,
        round_trip: impl FnOnce() -> Duration,
    ) -> Result<(), Failure> {
        let Some(conflict) = self.conflict() else { return Ok(()) };
        let needed = (WRITE_ROUND_TRIPS * round_trip()).min(self.half_time());
        if self.deadline - Instant::now() < needed { Err(conflict.clone()) } else { Ok(()) }
    }

    fn conflict(&self) -> Option<&Failure> {
        self.reported.as_ref().filter(|it| it.code() == Code::Aborted || is_behind_writers(it))
    }

    fn half_time(&self) -> Duration {
        (self.deadline - self.began) / 2
    }
}

/// True for a conflict with a reservation or a queue. It has no intent, and so reaches the caller as an unavailable range.
fn is_behind_writers(failure: &Failure) -> bool {
    matches!(failure, Failure::RangeUnavailable { why, .. } if names_other_writers(why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use rangedb_proto::internal::KEYS_RESERVED;
    use rangedb_types::{RangeId, Timestamp};

    #[test]
    fn a_late_time_out_does_not_replace_the_previous_error() {
        let began = Instant::now();
        let deadline = began + Duration::from_secs(5);
        let locked = Failure::KeyLocked { key: Bytes::from_static(b"k"), id: Timestamp(1) };
        let away = Failure::PlacementUnavailable { why: "no answer".to_owned() };
        let mut last = AttemptFailures::new(began, deadline);
        assert_eq!(last.add(began, locked.clone()), locked);
        assert_eq!(last.add(deadline - Duration::from_millis(3), away.clone()), locked);
        assert_eq!(last.add(deadline - Duration::from_millis(900), away.clone()), locked);
        assert_eq!(last.add(deadline - Duration::from_millis(1100), away.clone()), away);
        let moving = Failure::RangeUnavailable { range_id: RangeId(1), why: String::new() };
        assert_eq!(last.add(deadline - Duration::from_millis(300), moving.clone()), moving);
        assert_eq!(last.add(deadline, locked.clone()), locked, "this failure has another cause");
        let mut only = AttemptFailures::new(began, deadline);
        assert_eq!(only.add(deadline, away.clone()), away);
    }

    #[tokio::test(start_paused = true)]
    async fn a_distant_write_ends_with_its_conflict_when_no_attempt_fits() {
        let (began, millis) = (Instant::now(), Duration::from_millis);
        let mut failures = AttemptFailures::new(began, began + millis(5000));
        failures.add(began, Failure::Aborted);
        let check = |it: &AttemptFailures, ms| it.check_time_after_conflict(|| millis(ms));
        assert_eq!(check(&failures, 2000), Ok(()));
        tokio::time::advance(millis(4500)).await;
        assert_eq!((check(&failures, 80), check(&failures, 200)), (Ok(()), Err(Failure::Aborted)));
        failures.add(began, Failure::Overloaded);
        assert_eq!(check(&failures, 200), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_reservation_counts_as_a_conflict() {
        let (began, millis) = (Instant::now(), Duration::from_millis);
        let unavailable =
            |why: &str| Failure::RangeUnavailable { range_id: RangeId(1), why: why.to_owned() };
        let (reserved, late) = (unavailable(KEYS_RESERVED), began + millis(4950));
        let mut failures = AttemptFailures::new(began, began + millis(5000));
        failures.add(began, unavailable("no leader was found"));
        assert_eq!(failures.add(late, reserved.clone()), reserved);
        assert_eq!(failures.add(began, unavailable(KEYS_HELD)), reserved);
        assert_eq!(failures.add(began + millis(4500), unavailable("the leader moves")), reserved);
        tokio::time::advance(millis(4500)).await;
        assert_eq!(failures.check_time_after_conflict(|| millis(200)), Err(reserved));
    }

    #[test]
    fn the_queue_of_a_locked_key_does_not_make_its_range_unavailable() {
        let began = Instant::now();
        let unavailable =
            |why: &str| Failure::RangeUnavailable { range_id: RangeId(1), why: why.to_owned() };
        let (queued, leaderless) = (unavailable(KEYS_HELD), unavailable("no leader was found"));
        let locked = Failure::KeyLocked { key: Bytes::from_static(b"k"), id: Timestamp(1) };
        let mut failures = AttemptFailures::new(began, began + Duration::from_secs(5));
        assert_eq!(failures.add(began, queued.clone()), queued, "no intent was met");
        failures.add(began, locked.clone());
        assert_eq!(failures.add(began, queued.clone()), locked);
        assert_eq!(failures.add(began, leaderless.clone()), leaderless);
        assert_eq!(failures.add(began, queued.clone()), queued);
    }
}
