//! Tells a wait for a lock from an outage.

use crate::error::{AttemptError, Error, classify_status};
use parking_lot::Mutex;
use rangedb_proto::error::detail_of;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// The retry policy of calls that wait for a lock. Waiting for a lock may take as long as the transaction; waiting for
/// an unavailable cluster may not.
pub(super) struct LockWait {
    /// Maximum time without a response.
    outage_max: Duration,
    /// Start of the present time without a response.
    outage_since: Mutex<Option<Instant>>,
    /// A gateway has answered during the wait.
    has_answer: AtomicBool,
}

impl LockWait {
    pub(super) const fn new(outage_max: Duration) -> Self {
        Self { outage_max, outage_since: Mutex::new(None), has_answer: AtomicBool::new(false) }
    }

    /// Classifies the status of an attempt that has just failed.
    pub(super) fn classify_status(&self, status: Status) -> AttemptError {
        self.has_answer.fetch_or(detail_of(&status).is_some(), Ordering::Relaxed);
        self.classify(classify_status(status), Instant::now())
    }

    /// Records that a gateway has answered another call during the wait. The answer to this one may be only late.
    pub(super) fn record_other_answer(&self) {
        self.has_answer.store(true, Ordering::Relaxed);
    }

    /// Classifies a failed attempt.
    fn classify(&self, attempt_error: AttemptError, now: Instant) -> AttemptError {
        let error = match &attempt_error {
            AttemptError::Final(_) => return attempt_error,
            // Another transaction holds the lock. This is a response, so the cluster is available.
            AttemptError::NotApplied(Error::Conflict { .. }) => {
                *self.outage_since.lock() = None;
                return attempt_error;
            }
            AttemptError::NotApplied(error) => error.clone(),
            AttemptError::MaybeApplied(message, _) => {
                Error::Unavailable { message: message.clone() }
            }
        };
        let since = *self.outage_since.lock().get_or_insert(now);
        if now - since < self.outage_max { attempt_error } else { AttemptError::Final(error) }
    }

    /// The error of a call for which its transaction had this much `time` left. If that was too short to show an
    /// outage, and a gateway answers, the transaction has run out of time, whatever the call was waiting for at the end.
    pub(super) fn final_error(&self, error: Error, maybe_applied: bool, time: Duration) -> Error {
        let is_cut_short = time <= self.outage_max && self.has_answer.load(Ordering::Relaxed);
        match error {
            Error::Unavailable { message } if is_cut_short => {
                let cause = if maybe_applied { "no lock was confirmed" } else { &message };
                Error::Conflict { message: format!("the transaction ran out of time: {cause}") }
            }
            error => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_that_the_end_of_its_transaction_cuts_short_is_a_conflict() {
        let ended = |seconds, has_answer| {
            let error = Error::Unavailable { message: "others wait".to_owned() };
            let waiting = LockWait::new(Duration::from_secs(5));
            waiting.has_answer.store(has_answer, Ordering::Relaxed);
            waiting.final_error(error, false, Duration::from_secs(seconds))
        };
        assert!(
            matches!(ended(5, true), Error::Conflict { message } if message.ends_with("others wait"))
        );
        assert!(matches!(ended(60, true), Error::Unavailable { .. }));
        assert!(matches!(ended(5, false), Error::Unavailable { .. }));
    }

    #[test]
    fn waiting_for_a_lock_may_take_longer_than_waiting_for_the_cluster() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let locked = || {
            AttemptError::NotApplied(Error::Conflict {
                message: "locked by another transaction".to_owned(),
            })
        };
        let away =
            || AttemptError::NotApplied(Error::Unavailable { message: "no leader".to_owned() });
        let lost = || AttemptError::lost("the connection broke");
        let waiting = LockWait::new(Duration::from_secs(5));
        for seconds in [1, 30, 59] {
            assert!(matches!(waiting.classify(locked(), at(seconds)), AttemptError::NotApplied(_)));
        }
        assert!(matches!(waiting.classify(lost(), at(59)), AttemptError::MaybeApplied(..)));
        assert!(matches!(waiting.classify(away(), at(63)), AttemptError::NotApplied(_)));
        let ended = waiting.classify(away(), at(64));
        assert!(matches!(ended, AttemptError::Final(Error::Unavailable { .. })), "{ended:?}");
        // A response restarts the measurement.
        waiting.classify(locked(), at(65));
        assert!(matches!(waiting.classify(away(), at(66)), AttemptError::NotApplied(_)));
    }
}
