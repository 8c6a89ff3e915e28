//! Runs a transaction of the gateway's own, such as a batch, again after conflicts (`docs/internals/contention.md`).

use super::loser::Loser;
use super::reservation::SMALL_LOSSES_MIN;
use super::retry_token::LostAttempts;
use crate::backoff::Backoff;
use crate::errors::Failure;
use rangedb_service::Budget;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The pauses of a transaction that cannot wait for its turn in a queue.
const PAUSE_FIRST: Duration = Duration::from_millis(4);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// A wait for a turn costs this much less than a lost attempt. In a long queue, all would reserve otherwise.
const TURN_DISCOUNT: u32 = 3;

/// The failure of one attempt of a transaction.
pub struct Setback {
    pub failure: Failure,
    /// Present after a conflict against which waiting for a turn helps.
    pub loser: Option<Loser>,
}

impl From<Failure> for Setback {
    fn from(failure: Failure) -> Self {
        Self { failure, loser: None }
    }
}

impl From<Setback> for Failure {
    fn from(setback: Setback) -> Self {
        setback.failure
    }
}

/// Repeats `attempt` while it ends in a conflict and the budget allows waiting. Between two attempts, the transaction
/// waits for its turn, or else pauses. An attempt gets the number of lost ones, which decides whether it reserves.
pub async fn restart_after_conflicts<T, F: Future<Output = Result<T, Setback>>>(
    budget: Budget,
    mut attempt: impl FnMut(u32) -> F,
) -> Result<T, Failure> {
    let (mut lost, mut last_holder) = (LostAttempts::default(), None);
    let (mut backoff, mut cost) = (Backoff::new(PAUSE_FIRST, PAUSE_MAX), Duration::ZERO);
    loop {
        let began = Instant::now();
        let Setback { failure, loser } = match attempt(lost.count).await {
            Err(setback) if setback.failure.is_conflict() => setback,
            done => return done.map_err(Failure::from),
        };
        cost += began.elapsed();
        // Losses to the same transaction count once: a reservation would not end that transaction, and would only
        // make other writers wait for it too.
        let holder = if let Failure::KeyLocked { id, .. } = failure { Some(id) } else { None };
        if holder.is_none() || holder != last_holder {
            lost = lost.and(loser.as_ref().map(Loser::id).unwrap_or_default(), cost, budget);
        }
        last_holder = holder;
        let lost_at = Instant::now();
        let resume = budget.waits_end.min(lost_at + backoff.pause());
        // A reservation has a queue of its own, and the call has no time for both.
        let is_queued = match loser.filter(|_| lost.count < SMALL_LOSSES_MIN) {
            Some(loser) => loser.wait_for_turn(lost, began.elapsed(), budget.waits_end).await,
            None => false,
        };
        if !is_queued {
            sleep_until(resume).await;
        }
        cost += lost_at.elapsed() / if is_queued { TURN_DISCOUNT } else { 1 };
        if !budget.may_wait() {
            return Err(failure);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::Timestamp;
    use std::future::ready;

    #[tokio::test(start_paused = true)]
    async fn conflicts_are_retried_until_the_waits_end_and_one_holder_counts_once() {
        let budget = Budget::from(Instant::now() + Duration::from_secs(5));
        let locked = Failure::KeyLocked { key: "k".into(), id: Timestamp(2) };
        let mut seen = Vec::new();
        let ended = restart_after_conflicts(budget, |losses| {
            assert!(budget.may_wait());
            seen.push(losses);
            let conflict = if seen.len() <= 2 { Failure::Aborted } else { locked.clone() };
            ready(Err::<(), _>(conflict.into()))
        });
        assert_eq!(ended.await, Err(locked));
        assert_eq!(seen[..6], [0, 1, 2, 3, 3, 3]);
        assert!(!budget.may_wait() && Instant::now() < budget.deadline);
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_that_may_have_committed_is_not_repeated() {
        let unknown = Failure::unknown_transaction(Timestamp(1), "k".into());
        let budget = Budget::from(Instant::now() + Duration::from_secs(5));
        let ended = restart_after_conflicts(budget, |losses| {
            assert_eq!(losses, 0);
            ready(Err::<(), _>(unknown.clone().into()))
        });
        assert_eq!(ended.await, Err(unknown));
    }
}
