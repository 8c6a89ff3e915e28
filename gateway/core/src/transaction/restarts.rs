//! Retries a transaction that the gateway runs itself, such as a batch, after conflicts and until the deadline of its
//! call.

use super::contender::Loser;
use crate::admission::CountedCall;
use crate::backoff::Backoff;
use crate::dispatch::AttemptFailures;
use crate::errors::Failure;
use rangedb_types::Timestamp;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The pauses of a transaction that cannot wait for its turn in a queue.
const PAUSE_FIRST: Duration = Duration::from_millis(4);
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(200);

/// The attempts of one call. The caller decides which failures are conflicts, because that depends on what its
/// transaction has read.
pub struct Restarts {
    backoff: Backoff,
    failures: AttemptFailures,
    attempt_began: Instant,
    deadline: Instant,
    /// The transaction whose intent has ended the last attempt.
    last_holder: Option<Timestamp>,
    /// The number of lost attempts, which decides when to reserve. Consecutive losses to the same transaction count
    /// once: a reservation would not end that transaction, and would only make other writers wait for it too.
    pub losses: usize,
}

impl Restarts {
    /// Creates the state for a call whose first attempt begins now.
    pub fn new(deadline: Instant) -> Self {
        Self::with_pauses_up_to(PAUSE_MAX, deadline)
    }

    pub fn with_pauses_up_to(pause_max: Duration, deadline: Instant) -> Self {
        let attempt_began = Instant::now();
        Self {
            backoff: Backoff::new(PAUSE_FIRST, pause_max),
            failures: AttemptFailures::new(attempt_began, deadline),
            attempt_began,
            deadline,
            last_holder: None,
            losses: 0,
        }
    }

    /// Records a conflict, and waits before the next attempt: for the loser's turn if it can queue, and otherwise for a
    /// backoff. Fails if that leaves no time for an attempt. `round_trip` is the longest between servers.
    pub async fn after(
        &mut self,
        conflict: Failure,
        loser: Option<Loser>,
        round_trip: Duration,
    ) -> Result<(), Failure> {
        let resume = Instant::now() + self.pause_for(conflict)?;
        let is_queued = match loser {
            Some(loser) => {
                let turn = loser.wait_for_turn(self.attempt_began.elapsed(), self.deadline);
                CountedCall::current().wait_for_key(turn).await
            }
            None => false,
        };
        if !is_queued {
            sleep_until(resume).await;
        }
        self.at_once();
        self.failures.check_time_after_conflict(|| round_trip)
    }

    /// Records a conflict, and returns the pause before the next attempt, which the caller takes itself. Fails if the
    /// pause would reach the deadline.
    pub fn pause_for(&mut self, conflict: Failure) -> Result<Duration, Failure> {
        let holder = if let Failure::KeyLocked { id, .. } = conflict { Some(id) } else { None };
        self.losses += usize::from(holder.is_none() || holder != self.last_holder);
        self.last_holder = holder;
        let (failure, pause) = (self.failure(conflict), self.backoff.pause());
        if Instant::now() + pause >= self.deadline { Err(failure) } else { Ok(pause) }
    }

    /// Records that the next attempt begins now.
    pub fn at_once(&mut self) {
        self.attempt_began = Instant::now();
    }

    /// The failure to report if the attempt that has just failed is the last one.
    pub fn failure(&mut self, failure: Failure) -> Failure {
        self.failures.add(self.attempt_began, failure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn conflicts_are_retried_until_the_deadline_and_then_reported() {
        let (pause, deadline) =
            (Duration::from_millis(10), Instant::now() + Duration::from_secs(1));
        let mut restarts = Restarts::with_pauses_up_to(pause, deadline);
        let overwritten = Failure::WriteConflict { key: "k".into(), version: Timestamp(1) };
        assert_eq!(restarts.after(overwritten, None, Duration::ZERO).await, Ok(()));
        assert_eq!(restarts.after(Failure::Aborted, None, Duration::ZERO).await, Ok(()));
        for _ in 0..3 {
            let locked = Failure::KeyLocked { key: "k".into(), id: Timestamp(2) };
            assert_eq!(restarts.after(locked, None, Duration::ZERO).await, Ok(()));
        }
        assert_eq!(restarts.losses, 3, "one holder counts once");
        while restarts.after(Failure::Aborted, None, Duration::ZERO).await.is_ok() {}
        let lacked_time = Failure::PlacementUnavailable { why: String::new() };
        assert_eq!(restarts.failure(lacked_time), Failure::Aborted);
    }
}
