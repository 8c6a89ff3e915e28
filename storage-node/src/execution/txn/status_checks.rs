//! Shares status checks of the same transaction among the readers that wait for it.
//!
//! A check that pushes a transaction holds the latch of its primary for a round of consensus. The renewals and the
//! commit of that transaction need the same latch. So at most one check of a kind runs for each transaction. Readers
//! that arrive meanwhile share the next one, which pushes above all of their timestamps. Latches are granted in order
//! of arrival, so a renewal waits for one check, however many readers there are.

use super::step::StepResult;
use crate::execution::error::RequestError;
use crate::execution::latch::{NOT_GRANTED_IN_TIME, WAITING_MAX};
use parking_lot::Mutex;
use rangedb_mvcc::txn::PrimaryStatusQuery;
use rangedb_types::{Timestamp, TransactionId};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};

/// Checks with equal keys can share one answer. `push_above` is left out, because a shared check uses the largest.
#[derive(Clone, PartialEq, Eq, Hash)]
struct CheckKey {
    id: TransactionId,
    primary: Vec<u8>,
    rollback_if_absent: bool,
    without_intent: bool,
}

/// One check on behalf of all its participants.
#[derive(Default)]
struct SharedCheck {
    /// The largest read timestamp among the readers that share this check. The check forces the transaction to commit
    /// above it. Fixed once the check has started.
    push_above: Mutex<Option<Timestamp>>,
    answer: OnceCell<StepResult>,
}

/// The running and the waiting status check for one `CheckKey`.
#[derive(Default)]
struct Pending {
    participants: usize,
    /// Locked while a check runs.
    running: Arc<tokio::sync::Mutex<()>>,
    /// The check that has not started yet, which new participants join.
    next: Option<Arc<SharedCheck>>,
}

/// The checks that run or wait. A key is removed with its last participant.
#[derive(Default)]
pub(super) struct StatusChecks {
    pending: Mutex<HashMap<CheckKey, Pending>>,
}

/// Counts a reader as a participant of a shared check until this value is dropped.
struct Participant<'a> {
    checks: &'a StatusChecks,
    key: CheckKey,
    running: Arc<tokio::sync::Mutex<()>>,
    check: Arc<SharedCheck>,
}

impl StatusChecks {
    /// Joins the next check of the same kind and returns its answer. `check` queries the primary and pushes the
    /// transaction above the timestamp it is given. One participant calls it; if it fails or times out, the next one
    /// does.
    pub(super) async fn join<F>(
        &self,
        query: &PrimaryStatusQuery,
        without_intent: bool,
        deadline: Instant,
        check: impl FnOnce(Option<Timestamp>) -> F,
    ) -> Result<StepResult, RequestError>
    where
        F: Future<Output = Result<StepResult, RequestError>>,
    {
        let key = CheckKey {
            id: query.id,
            primary: query.primary.clone(),
            rollback_if_absent: query.rollback_if_absent,
            without_intent,
        };
        let participant = self.register(key, query.push_above)?;
        let answer = participant.check.answer.get_or_try_init(|| async {
            let _running = participant.running.lock().await;
            check(participant.start()).await
        });
        timeout_at(deadline, answer).await.map_err(|_| NOT_GRANTED_IN_TIME)?.cloned()
    }

    fn register(
        &self,
        key: CheckKey,
        push_above: Option<Timestamp>,
    ) -> Result<Participant<'_>, RequestError> {
        let mut pending = self.pending.lock();
        let checks = pending.entry(key.clone()).or_default();
        if checks.participants >= WAITING_MAX {
            return Err(RequestError::Overloaded("too many status checks of one transaction"));
        }
        checks.participants += 1;
        let check = Arc::clone(checks.next.get_or_insert_default());
        let running = Arc::clone(&checks.running);
        let mut largest = check.push_above.lock();
        *largest = push_above.max(*largest);
        drop(largest);
        Ok(Participant { checks: self, key, running, check })
    }
}

impl Participant<'_> {
    /// Closes the check: later participants join the next one. Returns the timestamp to push above.
    fn start(&self) -> Option<Timestamp> {
        let mut pending = self.checks.pending.lock();
        if let Some(checks) = pending.get_mut(&self.key)
            && checks.next.as_ref().is_some_and(|next| Arc::ptr_eq(next, &self.check))
        {
            checks.next = None;
        }
        *self.check.push_above.lock()
    }
}

impl Drop for Participant<'_> {
    fn drop(&mut self) {
        let mut pending = self.checks.pending.lock();
        if let Some(checks) = pending.get_mut(&self.key) {
            checks.participants -= 1;
            if checks.participants == 0 {
                pending.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn query(push_above: u64) -> PrimaryStatusQuery {
        PrimaryStatusQuery {
            id: TransactionId::new(Timestamp(5)),
            primary: b"p".to_vec(),
            now: Timestamp::ZERO,
            push_above: Some(Timestamp(push_above)),
            rollback_if_absent: false,
        }
    }

    #[tokio::test]
    async fn the_next_participant_takes_over_a_check_that_fails_or_times_out() {
        let checks = StatusChecks::default();
        let soon = Instant::now() + Duration::from_secs(10);
        let late = Instant::now() + Duration::from_millis(50);
        let [first, second, third, fourth] = [7, 9, 8, 6].map(query);
        let hangs = checks.join(&first, false, late, |_| std::future::pending());
        let fails = checks.join(&second, false, soon, |_| async { Err(RequestError::Aborted) });
        let asks = checks.join(&third, false, soon, |push_above| async move {
            assert_eq!(push_above, Some(Timestamp(9)), "above all participants");
            Ok(StepResult::Done)
        });
        let served = checks.join(&fourth, false, soon, |_| async { panic!("answered already") });
        let (hung, failed, asked, served) = tokio::join!(hangs, fails, asks, served);
        assert!(matches!(hung, Err(RequestError::NotReady(_))));
        assert_eq!(failed, Err(RequestError::Aborted));
        assert_eq!((asked, served), (Ok(StepResult::Done), Ok(StepResult::Done)));
        assert!(checks.pending.lock().is_empty());
    }
}
