//! A lock that was acquired: its renewals, guarded writes and release.

use super::claim::{Claim, Lease, RENEWALS_PER_TTL};
use super::error::LockError;
use super::validity::Validity;
use crate::{Error, PutOptions, Transaction, TransactionOptions, TransactionScope, Version};
use bytes::Bytes;
use rangedb_host::{Backoff, boxed};
use rangedb_types::text::excerpt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{sleep, sleep_until};

/// Minimum and maximum pause after a renewal that failed.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_LONGEST: Duration = Duration::from_millis(500);

/// A lock that this process has acquired with [`Client::lock`](crate::Client::lock). A task renews it until it is
/// released or lost.
///
/// A process that was paused may continue after another one has acquired the lock. So write through the lock: its writes
/// are guarded, and the database refuses them from then on.
///
/// Dropping it releases the lock in the background. If the program ends before that, the lock expires. Prefer
/// [`Lock::release`], which fails if the lock was lost: a drop can only log that with `tracing`.
#[derive(Debug)]
#[must_use = "the lock is released when this is dropped"]
pub struct Lock {
    holder: Arc<Holder>,
    is_released: AtomicBool,
}

/// What a lock shares with its tasks.
#[derive(Debug)]
struct Holder {
    claim: Claim,
    token: Version,
    validity: Validity,
    /// The lock was given up or lost.
    is_over: AtomicBool,
    /// The lock was lost before its release, and no release has reported that yet.
    has_unreported_loss: AtomicBool,
}

/// Gives the errors of a transaction the type of the caller.
struct CallerError<E>(E);

impl<E: From<LockError>> From<Error> for CallerError<E> {
    fn from(error: Error) -> Self {
        Self(LockError::Database(error).into())
    }
}

impl Lock {
    pub(super) fn start(claim: Claim, lease: Lease) -> Self {
        let validity = Validity::until(lease.valid_until);
        let (is_over, has_unreported_loss) = Default::default();
        let holder =
            Arc::new(Holder { claim, token: lease.token, validity, is_over, has_unreported_loss });
        let renewed = Arc::clone(&holder);
        tokio::spawn(boxed(async move {
            tokio::select! {
                () = renewed.validity.ended() => {}
                () = renewed.renew_until_lost(lease) => renewed.validity.end(),
            }
        }));
        Self { holder, is_released: AtomicBool::new(false) }
    }

    /// The fencing token, which is greater than that of every earlier holder. Another system that the lock protects
    /// should refuse requests with a smaller token than the greatest one it has seen.
    #[must_use]
    pub fn token(&self) -> Version {
        self.holder.token
    }

    /// False once the lock is released or lost, or could not be renewed in time. True is only advice: the process may be
    /// paused right after the call.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.holder.validity.is_valid()
    }

    /// Waits until [`Self::is_held`] is false. Use it in `select!` to stop work that needs the lock.
    pub async fn lost(&self) {
        self.holder.validity.ended().await;
    }

    /// Writes a key unless the lock is lost.
    ///
    /// # Errors
    /// [`LockError::Lost`]. See [`Error`], especially [`Error::TransactionUnknown`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Version, LockError> {
        self.put_with(key, value, PutOptions::new()).await
    }

    /// Like [`Self::put`], with a time to live, a condition, or both.
    ///
    /// # Errors
    /// As for [`Self::put`], and [`Error::ConditionFailed`].
    pub async fn put_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<Version, LockError> {
        let (key, value) = (&key.into(), &value.into());
        self.commit_guarded(|txn| async move {
            if let Some(condition) = options.condition {
                let current = txn.values(vec![key.clone()]).await?.pop().flatten();
                if !condition.holds(current.as_ref().map(|value| value.version)) {
                    return Err(Error::ConditionFailed { current });
                }
            }
            txn.write(key.clone(), value.clone(), options.ttl);
            txn.commit().await
        })
        .await
    }

    /// Deletes a key unless the lock is lost.
    ///
    /// # Errors
    /// As for [`Self::put`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Version, LockError> {
        self.batch([(key.into(), None)]).await
    }

    /// Like [`Client::batch`](crate::Client::batch), unless the lock is lost.
    ///
    /// # Errors
    /// As for [`Self::put`].
    pub async fn batch<K>(&self, writes: K) -> Result<Version, LockError>
    where
        K: IntoIterator<Item = (Bytes, Option<Bytes>)>,
    {
        let writes: Vec<_> = writes.into_iter().collect();
        self.commit_guarded(|txn| {
            txn.write_all(&writes);
            txn.commit()
        })
        .await
    }

    /// Like [`Client::transact`](crate::Client::transact) with the default options, but commits only if the lock has not
    /// been released or acquired by another holder. The transaction may last longer than the lock's time to live.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::LockError> {
    /// use rangedb_client::LockError;
    ///
    /// let lock = client.lock("locks/reports").await?;
    /// lock.transact(|txn| async move {
    ///     if let Some(draft) = txn.get("reports/draft").await? {
    ///         txn.put("reports/final", draft);
    ///     }
    ///     Ok::<_, LockError>(())
    /// })
    /// .await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`LockError::Lost`], and those of `Client::transact`.
    pub async fn transact<T, E, F, R>(&self, run: F) -> Result<T, E>
    where
        F: Fn(TransactionScope) -> R,
        R: Future<Output = Result<T, E>>,
        E: From<LockError>,
    {
        self.check_held()?;
        let run = &run;
        let guarded = |txn: TransactionScope| async move {
            if !self.guard(&txn).await? {
                return Err(CallerError(E::from(self.lost_error())));
            }
            run(txn).await.map_err(CallerError)
        };
        let done = self.holder.claim.client.transact(TransactionOptions::default(), guarded).await;
        done.map_err(|CallerError(error)| error)
    }

    /// Releases the lock, so that a waiting caller acquires it at once. Does nothing to a later holder, and a lock may be
    /// released twice.
    ///
    /// # Errors
    /// [`LockError::Lost`], once, if the lock was lost before: the work that it protects may have overlapped with another
    /// holder's. See [`Error`]. The lock is no longer renewed in any case, and expires.
    pub async fn release(&self) -> Result<(), LockError> {
        let was_held = self.holder.give_up();
        let mut released = Ok(());
        if !self.is_released.load(Ordering::Relaxed) {
            released = self.holder.release(was_held).await;
            self.is_released.fetch_or(released.is_ok(), Ordering::Relaxed);
        }
        if self.holder.take_loss() {
            return Err(self.lost_error());
        }
        Ok(released?)
    }

    /// Runs a closure that commits a guarded transaction; after conflicts again, until the client's timeout.
    async fn commit_guarded<F, R>(&self, commit: F) -> Result<Version, LockError>
    where
        F: Fn(Transaction) -> R,
        R: Future<Output = Result<Version, Error>>,
    {
        self.check_held()?;
        let commit = &commit;
        let guarded = |txn: Transaction| async move {
            if self.guard(&txn).await? { commit(txn).await.map(Some) } else { Ok(None) }
        };
        let client = &self.holder.claim.client;
        let version = client.retry_on_conflict(TransactionOptions::default(), guarded).await?;
        version.ok_or_else(|| self.lost_error())
    }

    /// Reads the token key in a serializable transaction, whose commit therefore fails if the holder changes. Returns
    /// false if the lock is lost already.
    async fn guard(&self, txn: &TransactionScope) -> Result<bool, Error> {
        let Holder { claim, token, validity, .. } = &*self.holder;
        let found = txn.values(vec![claim.keys.token.clone()]).await?.pop().flatten();
        if found.is_none_or(|found| found.version != *token) {
            validity.end();
        }
        Ok(validity.is_valid())
    }

    fn check_held(&self) -> Result<(), LockError> {
        if self.is_held() { Ok(()) } else { Err(self.lost_error()) }
    }

    fn lost_error(&self) -> LockError {
        LockError::Lost { name: self.holder.claim.keys.name.clone() }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let was_held = self.holder.give_up();
        self.holder.log_loss();
        if !*self.is_released.get_mut()
            && let Ok(runtime) = Handle::try_current()
        {
            let holder = Arc::clone(&self.holder);
            runtime.spawn(boxed(async move {
                if let Err(error) = holder.release(was_held).await {
                    tracing::debug!(%error, "a lock that was dropped is left to expire");
                }
                holder.log_loss();
            }));
        }
    }
}

impl Holder {
    /// Ends the validity, and records a loss if it had ended before. Returns whether the lock was held until now.
    fn give_up(&self) -> bool {
        // In this order, because a concurrent call ends the validity only after it has set `is_over`.
        let is_valid = self.validity.is_valid();
        let is_first = !self.is_over.swap(true, Ordering::SeqCst);
        self.validity.end();
        if is_first && !is_valid {
            self.has_unreported_loss.store(true, Ordering::SeqCst);
        }
        is_first && is_valid
    }

    /// Deletes the keys. Only this call notices a lock that was broken after its last renewal.
    async fn release(&self, was_held: bool) -> Result<(), Error> {
        if !self.claim.release(self.token).await? && was_held {
            self.has_unreported_loss.store(true, Ordering::SeqCst);
        }
        Ok(())
    }

    fn take_loss(&self) -> bool {
        self.has_unreported_loss.swap(false, Ordering::SeqCst)
    }

    fn log_loss(&self) {
        if self.take_loss() {
            let name = excerpt(&self.claim.keys.name);
            tracing::warn!(name, "a lock was lost before it was dropped");
        }
    }

    /// Returns when the lease is gone. After other failures it tries again; the end of the validity limits that.
    async fn renew_until_lost(&self, mut lease: Lease) {
        let reserve = self.claim.trusted(self.claim.ttl - self.claim.ttl / RENEWALS_PER_TTL);
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_LONGEST);
        loop {
            if let Some(due) = lease.valid_until.checked_sub(reserve) {
                sleep_until(due).await;
            }
            match self.claim.renew(lease).await {
                Ok(Some(renewed)) => {
                    lease = renewed;
                    self.validity.extend(lease.valid_until);
                    backoff.reset();
                }
                Ok(None) => return,
                Err(error) => {
                    tracing::debug!(%error, "could not renew a lock");
                    sleep(backoff.pause()).await;
                }
            }
        }
    }
}
