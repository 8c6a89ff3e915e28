//! Acquiring a lock, and waiting for it.

use super::claim::{Acquisition, Claim};
use super::error::LockError;
use super::held::Lock;
use crate::{ChangeKind, Changes, Client, Error, RetryAdvice, Version, WatchQuery};
use bytes::Bytes;
use futures::StreamExt as _;
use rangedb_host::{Backoff, SystemRandom};
use rangedb_types::Random as _;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const TTL_DEFAULT: Duration = Duration::from_secs(10);
/// Minimum and maximum pause after an attempt that failed.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_LONGEST: Duration = Duration::from_secs(1);
/// A waiting caller tries again between one and two of these after a lease should have expired.
const EXPIRY_MARGIN: Duration = Duration::from_millis(20);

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
    /// languages exclude each other. The keys of the lock begin with `NAME/.lock/`, so choose a name apart from the data.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::LockError> {
    /// let lock = client.lock("locks/reports").await?;
    /// lock.put("reports/today", "done").await?;
    /// lock.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// Waiting callers are not served in order, and a holder that calls it again waits for itself. If the future is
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
        let (began, mut removals) = (Instant::now(), None);
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_LONGEST);
        let client = if options.timeout.is_zero() { self } else { &self.within(options.timeout) };
        loop {
            let attempt = claim.acquire(client).await;
            let left = options.timeout.saturating_sub(began.elapsed());
            match attempt {
                Ok(Acquisition::Acquired(lease)) => return Ok(Lock::start(claim, lease)),
                Ok(Acquisition::Taken { .. }) if left.is_zero() => {
                    return Err(LockError::Timeout { name: claim.keys.name });
                }
                Ok(Acquisition::Taken { at, expires_in }) => {
                    // A watch reports an expiry up to a second late, so the lease's time limits the wait.
                    let expiry = expires_in + EXPIRY_MARGIN + SystemRandom.jitter(EXPIRY_MARGIN);
                    let _ = timeout(left.min(expiry), removal(&claim, at, &mut removals)).await;
                    backoff.reset();
                }
                Err(error) if left.is_zero() || error.retry_advice() == RetryAdvice::Never => {
                    return Err(error.into());
                }
                Err(error) => {
                    tracing::debug!(%error, "could not acquire a lock yet");
                    sleep(left.min(backoff.pause())).await;
                }
            }
        }
    }

    /// Acquires a lock without waiting. Returns `None` if it has another holder.
    ///
    /// # Errors
    /// See [`Error`]. After an unknown outcome, the lock may stay taken for its time to live.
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
        let attempt = claim.acquire(self).await?;
        Ok(match attempt {
            Acquisition::Acquired(lease) => Some(Lock::start(claim, lease)),
            Acquisition::Taken { .. } => None,
        })
    }
}

/// Waits until the lease key is removed after a version. `watch` keeps one watch for all waits. If it fails, this wait
/// has no end, and the next one opens another watch.
async fn removal(claim: &Claim, after: Version, watch: &mut Option<Changes>) {
    if watch.is_none() {
        let kinds = [ChangeKind::Delete, ChangeKind::Expire, ChangeKind::DeleteRange];
        let query = WatchQuery::key(claim.keys.lease.clone()).kinds(kinds).after(after);
        *watch = claim.client.watch(query).await.ok();
    }
    while let Some(changes) = watch {
        match changes.next().await {
            Some(Ok(change)) if change.version > after => return,
            Some(Ok(_)) => {}
            Some(Err(_)) | None => *watch = None,
        }
    }
    std::future::pending().await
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
