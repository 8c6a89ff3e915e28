//! Optimistic transactions: consistent reads, and writes that are applied atomically.

use super::begin::TransactionOptions;
use super::lost_attempts::LastConflict;
use super::saved::SavedTransaction;
use super::scope::TransactionScope;
use super::start::Start;
use crate::error::{Error, classify_status};
use crate::{Client, Version};
use parking_lot::Mutex;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// A transaction that the caller commits. [`Client::transact`] commits automatically and retries after conflicts. Reads
/// and writes are methods of [`TransactionScope`]. A dropped transaction needs no cleanup.
#[derive(Debug)]
pub struct Transaction {
    pub(super) scope: TransactionScope,
    /// Shared with the loop that runs the transaction again, if there is one.
    pub(super) last_conflict: Arc<Mutex<LastConflict>>,
}

impl Deref for Transaction {
    type Target = TransactionScope;

    fn deref(&self) -> &TransactionScope {
        &self.scope
    }
}

impl Client {
    /// Continues a saved transaction.
    #[must_use]
    pub fn resume(&self, saved: SavedTransaction) -> Transaction {
        let scope = TransactionScope::resume(self.clone(), saved);
        Transaction { scope, last_conflict: Arc::default() }
    }

    /// Begins a transaction.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use rangedb_client::TransactionOptions;
    ///
    /// let txn = client.begin(TransactionOptions::default()).await?;
    /// if txn.get("greeting").await?.is_none() {
    ///     txn.put("greeting", "hello");
    /// }
    /// txn.commit().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// A committed transaction accepts no more writes:
    ///
    /// ```compile_fail,E0382
    /// # async fn run(txn: rangedb_client::Transaction) -> Result<(), rangedb_client::Error> {
    /// txn.commit().await?;
    /// txn.put("greeting", "too late");
    /// # Ok(()) }
    /// ```
    pub async fn begin(&self, options: TransactionOptions) -> Result<Transaction, Error> {
        let start = Arc::new(Start::completed(self.send_begin(options, false).await?));
        let scope = TransactionScope::new(self.clone(), start, options.isolation);
        Ok(Transaction { scope, last_conflict: Arc::default() })
    }
}

impl Transaction {
    /// The id of the transaction, which is also the version of its reads.
    #[must_use]
    pub fn id(&self) -> Version {
        Version(self.scope.begun().id)
    }

    /// Returns the state of the transaction, with which another process can continue it.
    #[must_use]
    pub fn save(&self) -> SavedTransaction {
        self.scope.save()
    }

    /// Commits. Returns the version of all writes. If the response is lost, the client determines the outcome.
    ///
    /// # Errors
    /// [`Error::Conflict`]: nothing was applied. [`Error::TransactionUnknown`]: the outcome could not be determined.
    /// See [`Error`].
    pub async fn commit(self) -> Result<Version, Error> {
        let limit = self.scope.client().options().timeout;
        self.commit_within(limit).await
    }

    /// `limit` is shared by the commit and the query for its outcome.
    pub(super) async fn commit_within(self, limit: Duration) -> Result<Version, Error> {
        let ended = self.scope.close()?;
        let begun = ended.start.begin(&ended.client).await?;
        let id = Version(begun.id);
        let Some(primary_key) = ended.primary_key()? else { return Ok(id) };
        let messages = ended.messages(begun.token.clone())?;
        let client = ended.client.within(limit);
        let classify = |status: Status| {
            self.last_conflict.lock().record(&status);
            classify_status(status)
        };
        client.send_commit(messages, classify, (id, primary_key)).await
    }

    /// Rolls the transaction back. No request is needed, because the servers do not know it before its commit.
    ///
    /// # Errors
    /// None, unlike [`crate::PessimisticTransaction::rollback`].
    pub async fn rollback(self) -> Result<(), Error> {
        Ok(())
    }
}
