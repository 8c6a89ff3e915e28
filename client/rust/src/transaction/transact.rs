//! Runs transactions and retries them after conflicts.

use super::begin::{Isolation, TransactionOptions};
use super::lost_attempts::TransactionAttempts;
use super::optimistic::Transaction;
use super::scope::TransactionScope;
use super::self_conflicts::{ClosureRun, Interference, warn_of_lease};
use crate::attempts::deadline_after;
use crate::{Client, Error, Version};
use bytes::Bytes;
use rangedb_host::Backoff;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Minimum and maximum pause before a transaction is run again.
const RETRY_PAUSE_FIRST: Duration = Duration::from_millis(2);
const RETRY_PAUSE_LONGEST: Duration = Duration::from_millis(200);
/// Default timeout for all runs of a transaction.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum timeout of a transaction.
const TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// The retry policy after conflicts. Pauses grow and are randomized, so that one of many competing clients succeeds.
struct RetrySchedule {
    deadline: Instant,
    backoff: Backoff,
}

impl RetrySchedule {
    fn new(timeout: Duration) -> Self {
        let backoff = Backoff::new(RETRY_PAUSE_FIRST, RETRY_PAUSE_LONGEST);
        Self { deadline: deadline_after(timeout), backoff }
    }

    /// Pauses until the next run, unless the transaction has its turn. Returns false if time is short.
    async fn next(&mut self, has_turn: bool) -> bool {
        let time = self.backoff.pause();
        if Instant::now() + time >= self.deadline {
            return false;
        }
        if !has_turn {
            sleep(time).await;
        }
        true
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))
    }
}

impl Client {
    /// Runs a transaction and commits it. After a conflict it runs again, until [`TransactionOptions::timeout`] (by
    /// default a minute). Side effects of `run` may therefore happen more than once. After several conflicts, other writers
    /// of its keys wait for a run, for a few seconds at most.
    ///
    /// The transaction begins with its first read, which also chooses its snapshot. So one that reads with a single
    /// [`TransactionScope::get_many`] takes two calls.
    ///
    /// Calls of the client inside `run` are no part of the transaction. One that would write a key of the transaction
    /// fails with [`Error::Invalid`], and so does the transaction, without a further run.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use rangedb_client::{Error, TransactionOptions};
    ///
    /// // From Alice to Bob.
    /// let amount = 10_i64;
    /// client
    ///     .transact(TransactionOptions::default(), |txn| async move {
    ///         for (who, change) in [("alice", -amount), ("bob", amount)] {
    ///             let key = format!("balance/{who}");
    ///             let found = txn.get(key.clone()).await?;
    ///             let balance = found
    ///                 .and_then(|value| String::from_utf8_lossy(&value).parse::<i64>().ok())
    ///                 .unwrap_or(0);
    ///             txn.put(key, (balance + change).to_string());
    ///         }
    ///         Ok::<_, Error>(())
    ///     })
    ///     .await?;
    /// # Ok(()) }
    /// ```
    ///
    /// If the closure returns an error, the transaction is rolled back. The error type must implement
    /// `From<`[`Error`]`>`, like `Box<dyn std::error::Error + Send + Sync>` and `anyhow::Error`, so that `?` works with
    /// both:
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) {
    /// use rangedb_client::{Error, TransactionOptions};
    ///
    /// #[derive(Debug)]
    /// enum Refused {
    ///     SoldOut,
    ///     Database(Error),
    /// }
    ///
    /// impl From<Error> for Refused {
    ///     fn from(error: Error) -> Self {
    ///         Self::Database(error)
    ///     }
    /// }
    ///
    /// let sold = client.transact(TransactionOptions::default(), |txn| async move {
    ///     let left = txn.get("tickets").await?;
    ///     let left: u32 =
    ///         left.and_then(|it| String::from_utf8_lossy(&it).parse().ok()).unwrap_or(0);
    ///     txn.put("tickets", left.checked_sub(1).ok_or(Refused::SoldOut)?.to_string());
    ///     Ok(())
    /// });
    /// match sold.await {
    ///     Ok(()) => println!("sold"),
    ///     Err(Refused::SoldOut) => println!("there are none left"),
    ///     Err(Refused::Database(error)) => println!("{error}"),
    /// }
    /// # }
    /// ```
    ///
    /// The closure cannot commit or roll back itself:
    ///
    /// ```compile_fail,E0599
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// # use rangedb_client::TransactionOptions;
    /// client.transact(TransactionOptions::default(), |txn| async move { txn.commit().await }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The error of `run`, unless it was caused by a conflict; [`Error::Conflict`] after the timeout;
    /// [`Error::TransactionUnknown`]. See [`Error`].
    pub async fn transact<T, E, F, R>(&self, options: TransactionOptions, run: F) -> Result<T, E>
    where
        F: Fn(TransactionScope) -> R,
        R: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        self.transact_versioned(options, run).await.map(|(value, _)| value)
    }

    /// As [`Self::transact`], and also returns the version of the commit, which its writes have in reads and watches.
    /// A transaction without writes has the version at which it began.
    ///
    /// # Errors
    /// Those of [`Self::transact`].
    pub async fn transact_versioned<T, E, F, R>(
        &self,
        options: TransactionOptions,
        run: F,
    ) -> Result<(T, Version), E>
    where
        F: Fn(TransactionScope) -> R,
        R: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let mut schedule = RetrySchedule::new(if options.timeout.is_zero() {
            self.options().timeout.clamp(TIMEOUT, TIMEOUT_MAX)
        } else {
            options.timeout
        });
        // Only a timeout of the caller shortens the steps.
        let limit = if options.timeout.is_zero() { Duration::MAX } else { options.timeout };
        let client = self.within(limit);
        if let Some(begin) = self.begin_enclosing() {
            begin.await?;
        }
        let mut attempts = TransactionAttempts::default();
        let mut has_warned = false;
        loop {
            let (timeout, key_before) = (schedule.time_left(), self.key_replacements());
            let txn = attempts.next_run(&client, TransactionOptions { timeout, ..options });
            let closure = ClosureRun::new(txn.share());
            let done = closure.observe(run(txn.share())).await;
            let (interference, lease) = (closure.finish(), txn.lease_read());
            if let Interference::Failed(error) = interference {
                attempts.release(self).await;
                return Err(error.into());
            }
            let (is_lost, result) = match done {
                Ok(value) => match txn.commit_within(limit).await {
                    Ok(version) => (false, Ok((value, version))),
                    Err(error) => (self.has_lost(&error, key_before), Err(error.into())),
                },
                Err(error) => {
                    (txn.has_conflict() || self.key_replacements() != key_before, Err(error))
                }
            };
            attempts.release(self).await;
            if let (true, Interference::Unrepeatable(error)) = (is_lost, interference) {
                return Err(error.into());
            }
            if let Some(key) = lease.filter(|_| is_lost && !has_warned) {
                warn_of_lease(&key);
                has_warned = true;
            }
            if !is_lost || !schedule.next(attempts.take_turn()).await {
                return result;
            }
        }
    }

    /// Runs a closure that begins and commits a transaction. After conflicts it runs again, until the client's
    /// timeout.
    pub(crate) async fn retry_on_conflict<T, F, R>(
        &self,
        options: TransactionOptions,
        run: F,
    ) -> Result<T, Error>
    where
        F: Fn(Transaction) -> R,
        R: Future<Output = Result<T, Error>>,
    {
        let mut schedule = RetrySchedule::new(self.step_timeout());
        let client = self.within(schedule.time_left());
        let mut attempts = TransactionAttempts::default();
        loop {
            let key_before = self.key_replacements();
            let result = run(attempts.next_run(&client, options)).await;
            attempts.release(self).await;
            if !result.as_ref().is_err_and(|error| self.has_lost(error, key_before))
                || !schedule.next(attempts.take_turn()).await
            {
                return result;
            }
        }
    }

    /// True after a conflict, and if the transaction belongs to an API key that was replaced meanwhile.
    fn has_lost(&self, error: &Error, key_before: u32) -> bool {
        match error {
            Error::Conflict { .. } => true,
            Error::Invalid { field, .. } => {
                field == "token" && self.key_replacements() != key_before
            }
            _ => false,
        }
    }

    /// Writes several keys atomically at one version, regardless of their current values. The keys may be in any
    /// ranges. `None` deletes a key. If a key occurs more than once, the last value is written.
    ///
    /// # Errors
    /// See [`Error`], especially [`Error::TransactionUnknown`].
    pub async fn batch<K>(&self, writes: K) -> Result<Version, Error>
    where
        K: IntoIterator<Item = (Bytes, Option<Bytes>)>,
    {
        let writes: Vec<_> = writes.into_iter().collect();
        // Without reads, higher isolation levels have nothing to check.
        let isolation = Isolation::ReadCommitted;
        let options = TransactionOptions { isolation, ..TransactionOptions::default() };
        self.retry_on_conflict(options, |txn| {
            txn.write_all(&writes);
            txn.commit()
        })
        .await
    }
}
