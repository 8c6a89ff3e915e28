//! The retry policy of one call: when it is retried, and the error that it ends with.
//!
//! Only this file divides the time of a call. A gateway budgets the time that it is given, but one that hangs does not
//! answer at all, so the client must keep time for another one.

use crate::error::{AttemptError, Breakage, Error};
use crate::locator::Target;
use crate::retry_budget::RetryBudget;
use crate::write_id::WriteId;
use rangedb_host::Backoff;
use rangedb_types::bandwidth::SMALL_MESSAGE_BYTES_MAX;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

const PAUSE_FIRST: Duration = Duration::from_millis(10);
const PAUSE_LONGEST: Duration = Duration::from_millis(400);
/// Maximum pause that a server can request.
const RETRY_AFTER_LONGEST: Duration = Duration::from_secs(5);
/// The share of the remaining time for one attempt if there is more than one gateway. A gateway that hangs then leaves
/// time for another one.
const ATTEMPT_SHARE: f64 = 0.5;
/// The same for calls that normally take long, and start from the beginning after an interrupted attempt.
const LONG_ATTEMPT_SHARE: f64 = 0.75;
/// The same at most over long links, where the longest commit needs it: about ten round trips, if its leaders are on other
/// servers than placement's.
const DISTANT_ATTEMPT_SHARE: f64 = 0.9;
const ATTEMPT_SHORTEST: Duration = Duration::from_millis(500);
/// A write that had no effect so far is not retried in this last part of its time (at most [`ATTEMPT_SHORTEST`]). If
/// the response of such an attempt were late, a known outcome would become unknown.
const UNAPPLIED_SHARE: f64 = 0.2;
/// Longer timeouts, such as `Duration::MAX`, would overflow the clock.
const TIMEOUT_LONGEST: Duration = Duration::from_secs(365 * 86_400);

/// The end of a timeout that begins now.
pub fn deadline_after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(TIMEOUT_LONGEST)
}

/// The time of a preparation, such as the comparison of clusters. The other half is left for the call itself.
pub fn preparation_time(left: Duration) -> Duration {
    left / 2
}

/// The share of the remaining time that one attempt gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeShare {
    /// See [`ATTEMPT_SHARE`].
    Short,
    /// See [`LONG_ATTEMPT_SHARE`].
    Long,
    /// As `Short`, for a call of many steps: see [`DISTANT_ATTEMPT_SHARE`].
    Steps,
}

impl TimeShare {
    /// A large write takes long on a narrow link.
    pub const fn of_write(bytes: usize) -> Self {
        if bytes > SMALL_MESSAGE_BYTES_MAX { Self::Long } else { Self::Short }
    }
}

/// The state of one call over its attempts.
#[derive(Debug)]
pub struct Attempts {
    deadline: Instant,
    /// Writes that had no effect so far are retried until then.
    unapplied_deadline: Instant,
    time_share: TimeShare,
    allowance: Duration,
    /// Until the first attempt. Retries go to the current gateway.
    target: Option<Target>,
    /// The id of the write; `None` for reads.
    write: Option<WriteId>,
    maybe_applied: bool,
    /// How often the client's API key had been replaced when it was last refused.
    pub tried_key: u32,
    /// False for calls that release locks or keep them: refusing these prolongs an overload.
    needs_budget: bool,
    has_used_budget: bool,
    /// The call is a Begin, which waits for no other one.
    pub is_begin: bool,
    backoff: Backoff,
    attempt_began: Instant,
    /// The last error that was not caused by a lack of time, and how its connection broke.
    failed: Option<(Error, Option<Breakage>)>,
}

impl Attempts {
    pub fn new(timeout: Duration, write: Option<WriteId>) -> Self {
        let (attempt_began, timeout) = (Instant::now(), timeout.min(TIMEOUT_LONGEST));
        let deadline = attempt_began + timeout;
        let unapplied_deadline = deadline - timeout.mul_f64(UNAPPLIED_SHARE).min(ATTEMPT_SHORTEST);
        let time_share = TimeShare::Short;
        Self {
            deadline,
            unapplied_deadline,
            time_share,
            allowance: Duration::ZERO,
            target: None,
            write,
            maybe_applied: false,
            tried_key: 0,
            needs_budget: true,
            has_used_budget: false,
            is_begin: false,
            backoff: Backoff::new(PAUSE_FIRST, PAUSE_LONGEST),
            attempt_began,
            failed: None,
        }
    }

    #[must_use]
    pub const fn with_time_share(mut self, time_share: TimeShare) -> Self {
        self.time_share = time_share;
        self
    }

    /// Lengthens the attempts. A short call keeps a third of its time, because one slow call raises the allowance also
    /// without distance, and a renewal must then still get past a hung gateway.
    #[must_use]
    pub const fn with_allowance(mut self, allowance: Duration) -> Self {
        self.allowance = allowance;
        self
    }

    pub const fn set_allowance(&mut self, allowance: Duration) {
        self.allowance = allowance;
    }

    #[must_use]
    pub fn with_target(self, target: Option<Target>) -> Self {
        Self { target, ..self }
    }

    /// A large request has no target, because it would delay the check of its gateway on a narrow link.
    pub fn take_target(&mut self) -> Option<Target> {
        self.target.take().filter(|_| self.time_share != TimeShare::Long)
    }

    /// For calls that end or renew a transaction.
    #[must_use]
    pub const fn without_budget(mut self) -> Self {
        self.needs_budget = false;
        self
    }

    /// Records that a server has accepted the call.
    pub fn accepted(&self, budget: &RetryBudget) {
        if self.has_used_budget {
            budget.accepted_retry();
        }
    }

    /// True if an earlier attempt may have been applied. The next attempt must then be marked as a retry.
    pub const fn maybe_applied(&self) -> bool {
        self.maybe_applied
    }

    /// How the connection broke, if that caused the error of the call.
    pub fn breakage(&self) -> Option<Breakage> {
        self.failed.as_ref()?.1
    }

    /// The id of the write; `None` for reads.
    pub const fn write(&self) -> Option<WriteId> {
        self.write
    }

    pub const fn deadline(&self) -> Instant {
        self.deadline
    }

    /// The timeout of the next attempt.
    pub fn attempt_time(&self, gateways: usize) -> Duration {
        let left = self.deadline.saturating_duration_since(Instant::now());
        // Twelve round trips, and five: a write takes four if the leaders are apart.
        let for_steps = (self.allowance * 3 / 2).min(left.mul_f64(DISTANT_ATTEMPT_SHARE));
        let for_one = (self.allowance * 5 / 8).min(left * 2 / 3);
        let (share, needed) = match self.time_share {
            TimeShare::Short => (ATTEMPT_SHARE, for_one),
            TimeShare::Steps => (ATTEMPT_SHARE, for_steps),
            TimeShare::Long => (LONG_ATTEMPT_SHARE, for_steps),
        };
        let shortest = needed.max(ATTEMPT_SHORTEST);
        if gateways < 2 { left } else { left.min(left.mul_f64(share).max(shortest)) }
    }

    /// Handles a failed attempt. Returns after a pause if the call is to be retried. After a refusal for overload, the
    /// pause lasts until the budget has a retry.
    ///
    /// # Errors
    /// The final error of the call.
    pub async fn failed(
        &mut self,
        attempt_error: AttemptError,
        budget: &RetryBudget,
    ) -> Result<(), Error> {
        let (error, breakage) = match attempt_error {
            // Final also for writes: before a server refuses a retried write, it checks whether an earlier attempt was
            // applied. Only without access to the key it cannot tell.
            AttemptError::Final(error) => {
                self.accepted(budget);
                return Err(match self.write {
                    Some(id) if self.maybe_applied && error.is_access_denied() => {
                        Error::OutcomeUnknown { id }
                    }
                    _ => error,
                });
            }
            AttemptError::NotApplied(error) => (error, None),
            AttemptError::MaybeApplied(message, breakage) => {
                self.maybe_applied = true;
                (Error::Unavailable { message }, breakage)
            }
        };
        let refused_for = match &error {
            Error::Overloaded { retry_after, .. } | Error::QuotaExceeded { retry_after, .. } => {
                Some((*retry_after).min(RETRY_AFTER_LONGEST))
            }
            _ => None,
        };
        // A write that may have been applied needs its retry to find out.
        let needs_budget = self.needs_budget && refused_for.is_some() && !self.maybe_applied;
        let error = self.last_reason(error, breakage);
        self.pause(refused_for.unwrap_or_default(), &error).await?;
        if needs_budget {
            if !budget.take_retry(self.end()).await {
                return Err(error);
            }
            self.has_used_budget = true;
            self.attempt_began = Instant::now();
        }
        Ok(())
    }

    /// No attempt begins after this time.
    const fn end(&self) -> Instant {
        let nothing_applied = self.write.is_some() && !self.maybe_applied;
        if nothing_applied { self.unapplied_deadline } else { self.deadline }
    }

    /// Pauses before the next attempt, at least for the time that the server requested.
    ///
    /// # Errors
    /// The final error of the call if there is no time for another attempt.
    async fn pause(&mut self, requested: Duration, error: &Error) -> Result<(), Error> {
        let until = Instant::now() + self.backoff.pause_at_least(requested);
        if until >= self.end() {
            return Err(match self.write {
                Some(id) if self.maybe_applied => Error::OutcomeUnknown { id },
                _ => error.clone(),
            });
        }
        sleep_until(until).await;
        self.attempt_began = until;
        Ok(())
    }

    /// The error to report if there is no further attempt. An attempt that begins in the last part of the time may fail
    /// only because of that; the previous error is then more useful.
    fn last_reason(&mut self, error: Error, breakage: Option<Breakage>) -> Error {
        let lacked_time = self.attempt_began + self.allowance / 2 >= self.unapplied_deadline
            && matches!(error, Error::Unavailable { .. });
        // The alert of TLS is often lost with its connection, so an earlier one explains a connection that only fails.
        let is_unexplained =
            breakage == Some(Breakage::Closed) || matches!(error, Error::NoGateway { .. });
        let is_explained = is_unexplained && self.breakage() == Some(Breakage::RefusedByTls);
        match &self.failed {
            Some((before, _)) if lacked_time || is_explained => before.clone(),
            _ => self.failed.insert((error, breakage)).0.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Version;

    fn budget() -> RetryBudget {
        RetryBudget::default()
    }

    fn lost() -> AttemptError {
        AttemptError::lost("gone")
    }

    #[test]
    fn an_attempt_leaves_time_for_another_gateway() {
        let minute = Duration::from_secs(60);
        let short = Attempts::new(minute, None);
        assert!(short.attempt_time(1) > minute * 9 / 10);
        let half = short.attempt_time(3);
        assert!(half <= minute / 2 && half > minute * 4 / 10, "{half:?}");
        let most = short.with_time_share(TimeShare::Long).attempt_time(3);
        assert!(most <= minute * 3 / 4 && most > minute * 6 / 10, "{most:?}");
    }

    #[test]
    fn the_longest_duration_is_a_valid_timeout() {
        let day = Duration::from_secs(86_400);
        assert!(Attempts::new(Duration::MAX, None).attempt_time(1) > day);
        assert!(deadline_after(Duration::MAX) > Instant::now() + day);
    }

    #[tokio::test]
    async fn a_write_that_may_be_applied_is_unknown_when_it_meets_another_cluster() {
        let mut attempts = Attempts::new(Duration::from_secs(60), Some(WriteId::new(Version(1))));
        attempts.failed(lost(), &budget()).await.unwrap();
        let mixed = Error::Invalid { field: "endpoints".to_owned(), message: String::new() };
        let end = attempts.failed(AttemptError::Final(mixed), &budget()).await;
        assert!(matches!(end, Err(Error::OutcomeUnknown { .. })));
    }

    #[tokio::test]
    async fn a_refusal_of_a_proxy_does_not_speak_for_an_earlier_attempt() {
        let status = tonic::Status::unknown("mapped from HTTP status code 413");
        let refused = crate::error::classify_status(status);
        let mut attempts = Attempts::new(Duration::from_secs(60), Some(WriteId::new(Version(1))));
        let first = attempts.failed(refused.clone(), &budget()).await;
        assert!(matches!(first, Err(Error::Invalid { .. })));
        attempts.failed(lost(), &budget()).await.unwrap();
        let later = attempts.failed(refused, &budget()).await;
        assert!(matches!(later, Err(Error::OutcomeUnknown { .. })));
    }

    #[tokio::test]
    async fn a_write_that_may_be_applied_ends_unknown() {
        let id = WriteId::new(Version(1));
        let mut attempts = Attempts::new(Duration::from_millis(30), Some(id));
        attempts.failed(lost(), &budget()).await.unwrap();
        assert!(attempts.maybe_applied());
        let refused = AttemptError::NotApplied(Error::Unavailable { message: "later".to_owned() });
        let mut end = Ok(());
        while end.is_ok() {
            end = attempts.failed(refused.clone(), &budget()).await;
        }
        assert!(matches!(end, Err(Error::OutcomeUnknown { id: known }) if known == id));
    }

    #[tokio::test]
    async fn a_write_that_may_be_applied_is_unknown_after_its_credentials_expired() {
        let expired = Error::NotAuthenticated { message: "expired".to_owned(), expired: true };
        let expired = AttemptError::Final(expired);
        let mut attempts = Attempts::new(Duration::from_secs(5), Some(WriteId::new(Version(1))));
        let known = attempts.failed(expired.clone(), &budget()).await.unwrap_err();
        assert!(matches!(known, Error::NotAuthenticated { .. }), "{known}");
        attempts.failed(lost(), &budget()).await.unwrap();
        let unknown = attempts.failed(expired, &budget()).await.unwrap_err();
        assert!(matches!(unknown, Error::OutcomeUnknown { .. }), "{unknown}");
    }

    #[tokio::test(start_paused = true)]
    async fn retries_wait_as_long_as_an_overloaded_server_requests() {
        let mut attempts = Attempts::new(Duration::from_secs(60), None);
        for (asked, waited) in [(300, 300), (0, 0), (3_600_000, 5_000)] {
            let began = Instant::now();
            let retry_after = Duration::from_millis(asked);
            let error = Error::Overloaded { message: String::new(), retry_after };
            attempts.failed(AttemptError::NotApplied(error), &budget()).await.unwrap();
            let took = began.elapsed();
            let (least, most) = (Duration::from_millis(waited), PAUSE_LONGEST);
            assert!(took >= least && took <= (least * 3 / 2).max(most), "{took:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn refused_calls_without_a_budget_wait_for_it() {
        let budget = RetryBudget::default();
        while budget.take_retry(Instant::now()).await {}
        let refused = |retry_after| {
            AttemptError::NotApplied(Error::QuotaExceeded { message: String::new(), retry_after })
        };
        let mut attempts = Attempts::new(Duration::from_secs(60), None);
        let began = Instant::now();
        attempts.failed(refused(Duration::ZERO), &budget).await.unwrap();
        assert!(began.elapsed() >= Duration::from_millis(200), "{:?}", began.elapsed());
        let mut attempts = Attempts::new(Duration::from_millis(150), None);
        let end = attempts.failed(refused(Duration::ZERO), &budget).await.unwrap_err();
        assert!(matches!(end, Error::QuotaExceeded { .. }), "{end}");
        let mut commit = Attempts::new(Duration::from_millis(150), None).without_budget();
        commit.failed(refused(Duration::ZERO), &budget).await.unwrap();
        // Other errors need no budget.
        Attempts::new(Duration::from_secs(1), None).failed(lost(), &budget).await.unwrap();
    }

    #[tokio::test]
    async fn a_refused_write_is_not_retried_shortly_before_the_deadline() {
        let timeout = Duration::from_secs(1);
        let refused = AttemptError::NotApplied(Error::Unavailable { message: "later".to_owned() });
        let write = WriteId::new(Version(1));
        for (seen_lost, ended) in [(false, true), (true, false)] {
            let mut attempts = Attempts::new(timeout, Some(write));
            if seen_lost {
                attempts.failed(lost(), &budget()).await.unwrap();
            }
            // There is time for a pause before the deadline, but not before the last part.
            attempts.unapplied_deadline = Instant::now();
            assert_eq!(attempts.failed(refused.clone(), &budget()).await.is_err(), ended);
        }
        let mut read = Attempts::new(timeout, None);
        read.unapplied_deadline = Instant::now();
        read.failed(refused, &budget()).await.unwrap();
    }

    #[tokio::test]
    async fn a_late_time_out_does_not_replace_the_previous_error() {
        let locked = Error::Conflict { message: "another transaction holds the key".to_owned() };
        let away = Error::Unavailable { message: "no response in time".to_owned() };
        let mut attempts = Attempts::new(Duration::from_secs(60), None);
        attempts.failed(AttemptError::NotApplied(locked), &budget()).await.unwrap();
        let began = attempts.attempt_began;
        for (last, named) in [(began, "holds the key"), (attempts.deadline, "no response")] {
            (attempts.attempt_began, attempts.unapplied_deadline) = (began, last);
            attempts.deadline = Instant::now();
            let end = attempts
                .failed(AttemptError::NotApplied(away.clone()), &budget())
                .await
                .unwrap_err();
            assert!(end.to_string().contains(named), "{end}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_closed_connection_does_not_replace_a_refusal_by_tls() {
        let mut attempts = Attempts::new(Duration::from_secs(60), None);
        for (breakage, kept) in [
            (Some(Breakage::Closed), Some(Breakage::Closed)),
            (Some(Breakage::RefusedByTls), Some(Breakage::RefusedByTls)),
            (Some(Breakage::Closed), Some(Breakage::RefusedByTls)),
            (None, None),
        ] {
            let error = AttemptError::MaybeApplied(String::new(), breakage);
            attempts.failed(error, &budget()).await.unwrap();
            assert_eq!(attempts.breakage(), kept);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_allowance_leaves_a_short_call_the_time_for_another_gateway() {
        let seconds = [TimeShare::Short, TimeShare::Steps].map(|share| {
            let attempts = Attempts::new(Duration::from_secs(10), None).with_time_share(share);
            attempts.with_allowance(Duration::from_secs(40)).attempt_time(3).as_secs()
        });
        assert_eq!(seconds, [6, 9]);
    }
}
