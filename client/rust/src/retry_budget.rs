//! Limits the retries of refused calls, so that the retries of many clients do not prolong an overload.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// This many calls allow one retry.
const CALLS_PER_RETRY: u32 = 10;
/// So many retries are always allowed at first, and as many as there are calls in progress.
const BURST_MIN: u32 = 20;
/// An accepted retry shows that the overload ends: it allows this many others.
const RETRIES_PER_ACCEPTED: u32 = 2;
/// One retry is always allowed in this time. Otherwise a client whose calls all wait would never find out that the
/// overload is over.
const RETRY_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// The retries that calls have used and not earned back. All clones of a client share it.
#[derive(Debug)]
pub struct RetryBudget {
    /// Calls in progress.
    open: AtomicU32,
    /// Used retries, times [`CALLS_PER_RETRY`].
    used: AtomicU32,
    /// Time of the next retry that is always allowed.
    next_free: Mutex<Instant>,
    earned: Notify,
}

/// Counts a call as in progress until it is dropped.
#[must_use]
#[derive(Debug)]
pub struct OpenCall<'a>(&'a RetryBudget);

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Default for RetryBudget {
    fn default() -> Self {
        Self {
            open: AtomicU32::new(0),
            used: AtomicU32::new(0),
            next_free: Mutex::new(Instant::now()),
            earned: Notify::new(),
        }
    }
}

impl RetryBudget {
    /// Counts a call, not its retries.
    pub fn begin_call(&self) -> OpenCall<'_> {
        self.open.fetch_add(1, Ordering::Relaxed);
        self.earn(1);
        OpenCall(self)
    }

    /// The calls in progress.
    pub fn open_calls(&self) -> u32 {
        self.open.load(Ordering::Relaxed)
    }

    /// Records that a call was accepted after a retry.
    pub fn accepted_retry(&self) {
        // Its own retry is returned, too, because the burst gets smaller when the call ends.
        self.earn((1 + RETRIES_PER_ACCEPTED) * CALLS_PER_RETRY);
        (0..RETRIES_PER_ACCEPTED).for_each(|_| self.earned.notify_one());
    }

    fn earn(&self, earned: u32) {
        let pay = |used: u32| (used > 0).then(|| used.saturating_sub(earned));
        // An error means that nothing was used.
        let _ = self.used.try_update(Ordering::Relaxed, Ordering::Relaxed, pay);
    }

    /// Waits until a refused call may be retried. False if that is not before `end`.
    pub async fn take_retry(&self, end: Instant) -> bool {
        loop {
            let earned = self.earned.notified();
            let now = Instant::now();
            let Err(next_free) = self.try_take(now) else { return true };
            if now >= end {
                return false;
            }
            let _woken = timeout_at(next_free.min(end), earned).await;
        }
    }

    /// Takes a retry. The error is the time of the next one that is always allowed.
    fn try_take(&self, now: Instant) -> Result<(), Instant> {
        let burst = self.open.load(Ordering::Relaxed).max(BURST_MIN);
        let used_max = burst.saturating_mul(CALLS_PER_RETRY);
        let spend = |used: u32| used.checked_add(CALLS_PER_RETRY).filter(|used| *used <= used_max);
        if self.used.try_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_ok() {
            return Ok(());
        }
        let mut next_free = self.next_free.lock();
        if *next_free > now {
            return Err(*next_free);
        }
        *next_free = now + RETRY_INTERVAL_MAX;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tokio::time::sleep;

    fn taken(budget: &RetryBudget, now: Instant) -> usize {
        (0..1_000).filter(|_| budget.try_take(now).is_ok()).count()
    }

    #[test]
    fn retries_add_a_tenth_after_the_burst() {
        let (budget, now) = (RetryBudget::default(), Instant::now());
        assert_eq!(taken(&budget, now), BURST_MIN as usize + 1, "the burst, and a free one");
        (0..100).for_each(|_| drop(budget.begin_call()));
        assert_eq!(taken(&budget, now), 10);
        assert_eq!(taken(&budget, now + RETRY_INTERVAL_MAX), 1);
        budget.accepted_retry();
        assert_eq!(taken(&budget, now), 3);
        (0..10_000).for_each(|_| drop(budget.begin_call()));
        assert_eq!(taken(&budget, now), BURST_MIN as usize);
    }

    /// All calls are refused for a short time.
    #[tokio::test(start_paused = true)]
    async fn many_parallel_calls_survive_a_short_overload() {
        let budget = Arc::new(RetryBudget::default());
        let accepts_from = Instant::now() + Duration::from_millis(200);
        let calls: Vec<_> = (0..500)
            .map(|_| {
                let budget = Arc::clone(&budget);
                tokio::spawn(async move {
                    let _open = budget.begin_call();
                    let end = Instant::now() + Duration::from_secs(2);
                    while Instant::now() < accepts_from {
                        // tidy: the server refuses until then.
                        sleep(Duration::from_millis(10)).await;
                        if !budget.take_retry(end).await {
                            return false;
                        }
                    }
                    budget.accepted_retry();
                    true
                })
            })
            .collect();
        for call in calls {
            assert!(call.await.unwrap());
        }
    }
}
