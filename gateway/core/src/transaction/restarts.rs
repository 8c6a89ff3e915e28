//! Begins a transaction of the gateway again after a conflict, until the deadline of its call.

use crate::backoff::Backoff;
use crate::dispatch::AttemptFailures;
use crate::errors::Failure;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The attempts of one call. The caller decides which failures are conflicts, because that depends on what its
/// transaction has read.
pub(super) struct Restarts {
    backoff: Backoff,
    failures: AttemptFailures,
    attempt_began: Instant,
    deadline: Instant,
    /// The attempts that gave way to a transaction that was still running.
    pub yields: usize,
    /// The attempts that ended in any conflict.
    pub losses: usize,
}

impl Restarts {
    /// The first attempt begins now.
    pub fn new(pause_first: Duration, pause_max: Duration, deadline: Instant) -> Self {
        let attempt_began = Instant::now();
        Self {
            backoff: Backoff::new(pause_first, pause_max),
            failures: AttemptFailures::new(attempt_began, deadline),
            attempt_began,
            deadline,
            yields: 0,
            losses: 0,
        }
    }

    /// Pauses until the next attempt. Fails if that would not begin before the deadline.
    pub async fn after(&mut self, conflict: Failure) -> Result<(), Failure> {
        sleep(self.pause_for(conflict)?).await;
        self.at_once();
        Ok(())
    }

    /// As [`Self::after`], for a caller that has something to do before it pauses.
    pub fn pause_for(&mut self, conflict: Failure) -> Result<Duration, Failure> {
        self.losses += 1;
        self.yields +=
            usize::from(matches!(conflict, Failure::KeyLocked { .. } | Failure::Aborted));
        let (failure, pause) = (self.failure(conflict), self.backoff.pause());
        if Instant::now() + pause >= self.deadline { Err(failure) } else { Ok(pause) }
    }

    /// The next attempt begins without a pause.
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
    use rangedb_types::Timestamp;

    #[tokio::test(start_paused = true)]
    async fn conflicts_are_retried_until_the_deadline_and_then_reported() {
        let (pause, deadline) =
            (Duration::from_millis(10), Instant::now() + Duration::from_secs(1));
        let mut restarts = Restarts::new(pause, pause, deadline);
        let overwritten = Failure::WriteConflict { key: "k".into(), version: Timestamp(1) };
        assert_eq!(restarts.after(overwritten).await, Ok(()));
        assert_eq!(restarts.after(Failure::Aborted).await, Ok(()));
        assert_eq!(restarts.yields, 1, "a committed write is nothing to yield to");
        while restarts.after(Failure::Aborted).await.is_ok() {}
        let lacked_time = Failure::PlacementUnavailable { why: String::new() };
        assert_eq!(restarts.failure(lacked_time), Failure::Aborted);
    }
}
