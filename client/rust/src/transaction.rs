//! Optimistic transactions: consistent reads, and writes that are applied atomically.

use crate::client::{RESPONSE_BYTES_MAX, timed};
use crate::credentials::AuthenticatedChannel;
use crate::endpoints::Gateway;
use crate::error::{Error, classify_status};
use crate::scope::TransactionScope;
use crate::{Client, Version};
use bytes::Bytes;
use rangedb_proto::v1::transactions_client::TransactionsClient;
use rangedb_proto::v1::{self, BeginRequest, CommitStatusRequest};
use std::ops::Deref;
use std::time::Duration;

/// Isolation levels of transactions, described in `docs/consistency.md`. Weaker levels are faster but permit anomalies:
/// two transactions may both count the free seats and both book the last one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// Every read returns the latest committed data. Reads are not checked at commit.
    ReadCommitted,
    /// All reads use one snapshot. If two transactions write the same key, the second commit fails.
    Snapshot,
    /// Equivalent to a serial execution: the commit fails if data that was read has changed.
    #[default]
    Serializable,
}

/// Options of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransactionOptions {
    pub isolation: Isolation,
    /// Maximum time until the commit, including all runs of [`Client::transact`]. Zero means one minute.
    pub timeout: Duration,
}

/// A transaction that the caller commits. [`Client::transact`] commits automatically and retries after conflicts. Reads
/// and writes are methods of [`TransactionScope`]. A dropped transaction needs no cleanup.
#[derive(Debug)]
pub struct Transaction {
    scope: TransactionScope,
}

impl Deref for Transaction {
    type Target = TransactionScope;

    fn deref(&self) -> &TransactionScope {
        &self.scope
    }
}

/// The state of a saved transaction, with which it can be continued in another process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedTransaction {
    pub token: Bytes,
    pub id: Version,
    pub isolation: Isolation,
    /// `None` is a delete.
    pub writes: Vec<(Bytes, Option<Bytes>)>,
    /// The times to live of written keys that have one.
    pub ttls: Vec<(Bytes, Duration)>,
    pub checks: Vec<Bytes>,
    pub keys_read: Vec<Bytes>,
    /// Start and exclusive end; an empty end is unbounded.
    pub spans_read: Vec<(Bytes, Bytes)>,
    /// Only for pessimistic transactions.
    pub locks: Option<SavedLocks>,
}

/// The locks of a pessimistic transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedLocks {
    pub has_snapshot: bool,
    /// The primary key: the first one that was locked.
    pub primary_key: Option<Bytes>,
    /// The write of a failed call that may have locked its key (an encoded `TransactionWrite`).
    pub unfinished: Option<Bytes>,
    /// Maximum time that a call may wait for a lock.
    pub wait: Duration,
}

impl Client {
    /// Continues a saved transaction.
    #[must_use]
    pub fn resume(&self, saved: SavedTransaction) -> Transaction {
        Transaction { scope: TransactionScope::resume(self.clone(), saved) }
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
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn begin(&self, options: TransactionOptions) -> Result<Transaction, Error> {
        let (token, id) = self.begin_token(options, false).await?;
        let scope = TransactionScope::new(self.clone(), token, id, options.isolation);
        Ok(Transaction { scope })
    }

    pub(crate) async fn begin_token(
        &self,
        options: TransactionOptions,
        pessimistic: bool,
    ) -> Result<(Bytes, Version), Error> {
        let request = BeginRequest {
            isolation: match options.isolation {
                Isolation::ReadCommitted => v1::Isolation::ReadCommitted,
                Isolation::Snapshot => v1::Isolation::Snapshot,
                Isolation::Serializable => v1::Isolation::Serializable,
            }
            .into(),
            pessimistic,
            timeout_ms: u64::try_from(options.timeout.as_millis()).unwrap_or(u64::MAX),
        };
        let begun = self.repeat(|gateway, time| {
            let (mut rpc, request) = (transactions(gateway), timed(request, time));
            async move { rpc.begin(request).await.map_err(classify_status) }
        });
        let begun = begun.await.map_err(|end| end.error)?.into_inner();
        let id = Version(begun.id);
        self.record_version(id);
        Ok((begun.token, id))
    }

    /// Returns the final outcome of a transaction: the version of its commit, or `None` if it was not committed and
    /// never will be.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn transaction_status(
        &self,
        id: Version,
        key: impl Into<Bytes>,
    ) -> Result<Option<Version>, Error> {
        let request = CommitStatusRequest {
            key: key.into(),
            transaction_id: id.0,
            ..CommitStatusRequest::default()
        };
        let status = self.read(|mut rpc, time| {
            let request = timed(request.clone(), time);
            async move { rpc.commit_status(request).await.map_err(classify_status) }
        });
        let status = status.await?.into_inner();
        let version = status.committed.then_some(Version(status.version));
        Ok(version.inspect(|version| self.record_session_version(*version)))
    }
}

pub(crate) fn transactions(gateway: &Gateway) -> TransactionsClient<AuthenticatedChannel> {
    TransactionsClient::new(gateway.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

impl Transaction {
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
        let ended = self.scope.close()?;
        let Some(primary_key) = ended.primary_key() else { return Ok(ended.id) };
        let messages = ended.messages()?;
        ended.client.send_commit(messages, classify_status, (ended.id, primary_key)).await
    }

    /// Rolls the transaction back. No request is needed, because the servers do not know it before its commit.
    ///
    /// # Errors
    /// None, unlike [`crate::PessimisticTransaction::rollback`].
    pub async fn rollback(self) -> Result<(), Error> {
        Ok(())
    }
}
