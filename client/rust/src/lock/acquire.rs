//! Acquiring a lock, and waiting for it.

use super::claim::{Acquisition, Claim, Standing};
use super::error::LockError;
use super::held::Lock;
use super::line::{LockWaiter, WAIT_MAX};
use crate::{Client, Error, RetryAdvice};
use bytes::Bytes;
use rangedb_host::Backoff;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const TTL_DEFAULT: Duration = Duration::from_secs(10);
/// Minimum and maximum pause after an attempt or a wait that failed.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_LONGEST: Duration = Duration::from_secs(1);

/// Options of a lock, or of a campaign in an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockOptions {
    ttl: Duration,
    timeout: Duration,
    value: Bytes,
}

impl Default for LockOptions {
    fn default() -> Self {
        Self { ttl: TTL_DEFAULT, timeout: Duration::MAX, value: Bytes::new() }
    }
}

impl LockOptions {
    /// The defaults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The time after which the lock of a holder that has died or is cut off expires. Ten seconds by default, and at
    /// least one.
    #[must_use]
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// The maximum time to wait for another holder or for the cluster. By default there is none. With zero, there is one
    /// attempt, which has the timeout of the client.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// What others see of the holder, such as its address. Empty by default.
    #[must_use]
    pub fn value(mut self, value: impl Into<Bytes>) -> Self {
        self.value = value.into();
        self
    }
}

impl Client {
    /// Acquires a lock, and waits as long as it has another holder or the cluster is unavailable. Clients in all
    /// languages exclude each other. The keys of the lock begin with `NAME/.lock/`; queries and counts skip them.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::LockError> {
    /// let lock = client.lock("locks/reports").await?;
    /// lock.put("reports/today", "done").await?;
    /// lock.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// Waiting callers are served roughly in order, and a holder that calls it again waits for itself. If the future is
    /// dropped during an attempt, the lock may stay taken for its time to live.
    ///
    /// # Errors
    /// An [`Error`] that a retry cannot resolve, such as an empty name or a missing permission.
    pub async fn lock(&self, name: impl Into<Bytes>) -> Result<Lock, LockError> {
        self.lock_with(name, LockOptions::new()).await
    }

    /// Like [`Self::lock`], with options.
    ///
    /// # Errors
    /// At the timeout [`LockError::Timeout`], or the error of the last attempt. Those of [`Self::lock`].
    pub async fn lock_with(
        &self,
        name: impl Into<Bytes>,
        options: LockOptions,
    ) -> Result<Lock, LockError> {
        let claim = Claim::new(self.clone(), name.into(), options.ttl, options.value)?;
        let (began, mut line) = (Instant::now(), LockWaiter::new(&claim));
        let left = || options.timeout.saturating_sub(began.elapsed());
        let mut is_newcomer = !options.timeout.is_zero();
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_LONGEST);
        loop {
            // Also the attempt at the timeout needs its round trips.
            let limited = self.within(left().saturating_add(self.allowance() / 2));
            let client = if options.timeout.is_zero() { self } else { &limited };
            let standing = line.standing(std::mem::take(&mut is_newcomer));
            let waited = match claim.acquire(client, &standing).await {
                Ok(Acquisition::Acquired(lease)) => {
                    line.forget();
                    return Ok(Lock::start(claim, lease));
                }
                Ok(Acquisition::Taken { at }) if !left().is_zero() => {
                    timeout(left().min(WAIT_MAX), Box::pin(line.wait(at))).await.unwrap_or(Ok(()))
                }
                // The last attempt yields to no waiter, which may be dead.
                Ok(Acquisition::Taken { .. }) if standing.yields => continue,
                Ok(Acquisition::Taken { .. }) => {
                    if let Some(leaving) = line.leave() {
                        drop(leaving.await);
                    }
                    return Err(LockError::Timeout { name: claim.keys.name.clone() });
                }
                Err(error) if left().is_zero() || error.retry_advice() == RetryAdvice::Never => {
                    return Err(error.into());
                }
                Err(error) => Err(error),
            };
            match waited {
                Ok(()) => backoff.reset(),
                Err(error) => {
                    tracing::debug!(%error, "could not acquire a lock yet");
                    sleep(left().min(backoff.pause())).await;
                }
            }
        }
    }

    /// Acquires a lock without waiting. Returns `None` if it has another holder.
    ///
    /// # Errors
    /// See [`Error`]. If a response was lost, the lock may stay taken for its time to live.
    pub async fn try_lock(&self, name: impl Into<Bytes>) -> Result<Option<Lock>, Error> {
        self.try_lock_with(name, LockOptions::new()).await
    }

    /// Like [`Self::try_lock`], with a time to live or a value.
    ///
    /// # Errors
    /// As for [`Self::try_lock`].
    pub async fn try_lock_with(
        &self,
        name: impl Into<Bytes>,
        options: LockOptions,
    ) -> Result<Option<Lock>, Error> {
        let claim = Claim::new(self.clone(), name.into(), options.ttl, options.value)?;
        let attempt = claim.acquire(self, &Standing::default()).await?;
        Ok(match attempt {
            Acquisition::Acquired(lease) => Some(Lock::start(claim, lease)),
            Acquisition::Taken { .. } => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Credentials, Options};

    #[tokio::test]
    async fn invalid_names_and_times_are_refused_before_any_call() {
        let options = Options::default();
        let client = Client::connect_lazy(["127.0.0.1:1"], &Credentials::default(), options);
        let client = client.unwrap();
        let short = LockOptions::new().ttl(Duration::from_millis(999));
        for (name, options, wrong) in [
            (String::new(), LockOptions::new(), "name"),
            ("n".repeat(8190), LockOptions::new(), "key"),
            ("n".to_owned(), short, "ttl"),
        ] {
            let refused = client.lock_with(name, options).await.unwrap_err();
            let LockError::Database(Error::Invalid { field, .. }) = refused else {
                panic!("{refused}")
            };
            assert_eq!(field, wrong);
        }
        assert!(matches!(client.try_lock("_").await, Err(Error::Refused { .. })));
    }
}
