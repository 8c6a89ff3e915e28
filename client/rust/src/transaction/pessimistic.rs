//! Pessimistic transactions: they lock keys when they access them, and wait for locks instead of failing at commit.

use super::begin::{Isolation, TransactionOptions, transactions};
use super::commit::CommitMessages;
use super::lock_wait::LockWait;
use super::locked_keys::LockedKeys;
use super::overlay::{OwnWrites, Read, overlay, read_span, widen_limit};
use super::saved::{SavedLocks, SavedTransaction, pack_token, unpack_token};
use crate::attempts::deadline_after;
use crate::client::timed;
use crate::error::{AttemptError, Error, classify_status};
use crate::range::{Entry, RangeQuery};
use crate::value::ttl_ms;
use crate::{Client, Version, limits};
use bytes::Bytes;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use prost::Message as _;
use rangedb_host::boxed;
use rangedb_proto::error::detail_of;
use rangedb_proto::v1::transaction_write::{self, WriteOp};
use rangedb_proto::v1::{
    AcquireRequest, AcquiredValue, RenewRequest, RequestContext, RollbackRequest,
    TakeSnapshotRequest, TransactionWrite,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// A third of the time after which an unrenewed transaction expires.
const RENEW_EVERY: Duration = Duration::from_millis(1_300);
/// Timeout of one renewal. It leaves time for another gateway if one hangs.
const RENEW_TIMEOUT: Duration = Duration::from_millis(2_600);
/// Default timeout of a transaction.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum timeout of a call. A call after the transaction's deadline thus still receives the error that it has
/// expired.
const CALL_SHORTEST: Duration = Duration::from_secs(1);

/// An open pessimistic transaction. It holds its locks until it is committed or rolled back. If it is dropped, they
/// expire after about four seconds.
///
/// A call that locks a key waits for the transaction that holds the lock, until the timeout of its own transaction;
/// use `tokio::time::timeout` to wait less. Concurrent calls are executed one after the other.
///
/// Reads and writes of a key that is locked already usually make no call: the commit carries the writes.
///
/// A call that locks a key may have locked it even if it fails. After that only two calls are valid: the same one
/// again, or a rollback.
#[derive(Debug)]
pub struct PessimisticTransaction {
    client: Client,
    id: Version,
    isolation: Isolation,
    /// The deadline of the transaction.
    end: Instant,
    shared: Arc<Mutex<State>>,
    /// Serializes the calls that change the token, because each needs the token of the previous one.
    token_lock: tokio::sync::Mutex<()>,
    renewal: JoinHandle<()>,
}

#[derive(Debug, Default)]
struct State {
    token: Bytes,
    has_snapshot: bool,
    /// The first key that was locked: the primary key, whose record decides the outcome.
    primary_key: Option<Bytes>,
    /// `None` is a delete.
    writes: BTreeMap<Bytes, Option<Bytes>>,
    keys_read: BTreeSet<Bytes>,
    spans_read: Vec<(Bytes, Bytes)>,
    locked: LockedKeys,
    /// The sorted writes of the last Acquire call, if it failed or was cancelled.
    unfinished: Vec<TransactionWrite>,
    /// A Commit call was started. Its keys may be prewritten.
    committing: bool,
    /// A Commit call was sent, or may have been sent after the transaction was saved.
    may_be_committed: bool,
    closed: bool,
}

impl State {
    /// Returns the token for a call that locks the keys of `wanted`.
    fn begin(&mut self, wanted: &[TransactionWrite]) -> Result<Bytes, Error> {
        self.check_open()?;
        if !self.unfinished.is_empty() && self.unfinished != wanted {
            return Err(invalid(UNFINISHED));
        }
        self.unfinished = wanted.to_vec();
        Ok(self.token.clone())
    }

    /// True if a call may be answered without a gateway.
    fn is_settled(&self) -> bool {
        self.check_open().is_ok() && self.unfinished.is_empty()
    }

    /// The values of keys that were all locked and read before.
    fn known_values(&self, keys: &[Bytes]) -> Option<Vec<Option<Bytes>>> {
        let known =
            |key| self.locked.value(key).map(|it| self.writes.get(key).unwrap_or(it).clone());
        keys.iter().map(known).collect::<Option<_>>().filter(|_| self.is_settled())
    }

    /// # Errors
    /// `Invalid` if the transaction accepts no more reads and writes.
    fn check_open(&self) -> Result<(), Error> {
        if self.closed {
            return Err(invalid(CLOSED));
        }
        if self.committing {
            return Err(invalid("a commit was started: commit again or roll back"));
        }
        Ok(())
    }
}

const CLOSED: &str = "the transaction is already committed or rolled back";
const UNFINISHED: &str =
    "the last call failed and may have locked its key: repeat that call or roll back";

fn invalid(message: &str) -> Error {
    Error::Invalid { field: "transaction".to_owned(), message: message.to_owned() }
}

fn check(key: &Bytes) -> TransactionWrite {
    let write_op = Some(WriteOp::Check(transaction_write::Check {}));
    TransactionWrite { key: key.clone(), write_op, ttl_ms: 0 }
}

impl Drop for PessimisticTransaction {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

impl Client {
    /// Begins a pessimistic transaction.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use rangedb_client::TransactionOptions;
    ///
    /// let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
    /// // The key is locked now.
    /// let count = txn.get_for_update("counter").await?;
    /// let count: u64 =
    ///     count.and_then(|text| String::from_utf8_lossy(&text).parse().ok()).unwrap_or(0);
    /// txn.put("counter", (count + 1).to_string()).await?;
    /// txn.commit().await?;
    /// # Ok(()) }
    /// ```
    pub async fn begin_pessimistic(
        &self,
        options: TransactionOptions,
    ) -> Result<PessimisticTransaction, Error> {
        let begun = self.send_begin(options, true).await?;
        let (token, id) = (begun.token, Version(begun.id));
        let state = State { token, ..State::default() };
        let timeout = if options.timeout.is_zero() { TIMEOUT } else { options.timeout };
        Ok(self.pessimistic(id, (options.isolation, timeout), state))
    }

    /// Continues a pessimistic transaction that was saved.
    #[must_use]
    pub fn resume_pessimistic(&self, saved: SavedTransaction) -> PessimisticTransaction {
        let SavedLocks { has_snapshot, primary_key, unfinished, wait } =
            saved.locks.unwrap_or_default();
        let unfinished = unfinished.map(unpack_token).map_or_else(Vec::new, |(first, others)| {
            TransactionWrite::decode(first).into_iter().chain(others).collect()
        });
        let (token, unsent) = unpack_token(saved.token);
        let mut state = State {
            token,
            locked: LockedKeys::resume(unsent),
            has_snapshot,
            primary_key,
            spans_read: saved.spans_read,
            unfinished,
            may_be_committed: true,
            ..State::default()
        };
        state.writes.extend(saved.writes);
        state.keys_read.extend(saved.keys_read);
        self.pessimistic(saved.id, (saved.isolation, wait), state)
    }

    fn pessimistic(
        &self,
        id: Version,
        (isolation, time_left): (Isolation, Duration),
        state: State,
    ) -> PessimisticTransaction {
        let end = deadline_after(time_left);
        let shared = Arc::new(Mutex::new(state));
        let renewal = tokio::spawn(boxed(keep_alive(self.clone(), Arc::clone(&shared))));
        let token_lock = tokio::sync::Mutex::default();
        PessimisticTransaction {
            client: self.clone(),
            id,
            isolation,
            end,
            shared,
            token_lock,
            renewal,
        }
    }
}

/// Renews the transaction periodically, so that it does not expire.
async fn keep_alive(client: Client, shared: Arc<Mutex<State>>) {
    let client = client.with_timeout(RENEW_TIMEOUT);
    loop {
        tokio::time::sleep(RENEW_EVERY).await;
        if let Err(error) = renew(&client, &shared).await {
            tracing::debug!(%error, "could not renew a transaction");
        }
    }
}

async fn renew(client: &Client, shared: &Mutex<State>) -> Result<(), Error> {
    let request = {
        let state = shared.lock();
        if state.primary_key.is_none() {
            return Ok(());
        }
        RenewRequest { token: state.token.clone() }
    };
    let attempts = client.attempts().without_budget();
    let renewed = client.unary(attempts, transactions, &request, |mut rpc, call| async move {
        rpc.renew(call).await
    });
    renewed.await.map(drop)
}

impl PessimisticTransaction {
    /// The id of the transaction.
    #[must_use]
    pub const fn id(&self) -> Version {
        self.id
    }

    /// Locks a key and returns its value. No other transaction can write the key until this one ends. Waits if another
    /// transaction holds the lock.
    ///
    /// # Errors
    /// [`Error::Conflict`] in case of a deadlock, if the key was written after the snapshot of this transaction, or if
    /// the lock is still held by another one at the deadline. Roll the transaction back and start a new one. See
    /// [`Error`].
    pub async fn get_for_update(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        let key: Bytes = key.into();
        Ok(self.get_many_for_update([key]).await?.pop().flatten())
    }

    /// Like [`Self::get_for_update`], for up to 10,000 keys in one call. Returns the values in the order of `keys`, at
    /// most 48 MiB. It waits for the keys in their sorted order, which avoids deadlocks.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the values are larger; roll back then. Otherwise as for [`Self::get_for_update`].
    pub async fn get_many_for_update<K: Into<Bytes>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        limits::keys(&keys)?;
        let _token = self.token_lock.lock().await;
        let known = self.shared.lock().known_values(&keys);
        if let Some(values) = known {
            return Ok(values);
        }
        let mut sorted = keys.clone();
        sorted.sort_unstable();
        sorted.dedup();
        let checks = sorted.iter().map(check).collect();
        let values = self.acquire(checks, true).await?;
        let mut state = self.shared.lock();
        let had_snapshot = std::mem::replace(&mut state.has_snapshot, true);
        let mut committed = BTreeMap::new();
        for (key, read) in sorted.into_iter().zip(values) {
            state.locked.record_read(&key, &read, had_snapshot);
            self.client.record_latest(read.found.then_some(Version(read.version)));
            committed.insert(key, read.found.then_some(read.value));
        }
        let value = |key| state.writes.get(key).or(committed.get(key)).cloned().flatten();
        Ok(keys.iter().map(value).collect())
    }

    /// Locks a key and writes it. The write is visible to others after the commit.
    ///
    /// # Errors
    /// As for [`Self::get_for_update`].
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), Error> {
        self.write(key.into(), Some(value.into()), 0).await
    }

    /// Like [`Self::put`], for a key that expires: `ttl` after the commit.
    ///
    /// # Errors
    /// As for [`Self::get_for_update`].
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<(), Error> {
        self.write(key.into(), Some(value.into()), ttl_ms(ttl)).await
    }

    async fn write(&self, key: Bytes, value: Option<Bytes>, ttl_ms: u64) -> Result<(), Error> {
        limits::entry(&key, value.as_deref().unwrap_or_default())?;
        self.client.check_outside_keys([&key])?;
        let write_op =
            value.clone().map_or(WriteOp::Delete(transaction_write::Delete {}), WriteOp::Put);
        let write = TransactionWrite { key: key.clone(), write_op: Some(write_op), ttl_ms };
        let _token = self.token_lock.lock().await;
        let is_deferred = {
            let mut state = self.shared.lock();
            state.is_settled() && state.locked.try_defer(&write)
        };
        if !is_deferred {
            self.acquire(vec![write], false).await?;
            self.shared.lock().locked.record_write(&key);
        }
        self.shared.lock().writes.insert(key, value);
        Ok(())
    }

    /// Locks a key and deletes it. The delete is visible to others after the commit.
    ///
    /// # Errors
    /// As for [`Self::get_for_update`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<(), Error> {
        self.write(key.into(), None, 0).await
    }

    /// Locks the keys of sorted writes, and with `read` returns their committed values. The caller holds `token_lock`.
    async fn acquire(
        &self,
        writes: Vec<TransactionWrite>,
        read: bool,
    ) -> Result<Vec<AcquiredValue>, Error> {
        let token = self.shared.lock().begin(&writes)?;
        // A retry with the same token is idempotent.
        let request = AcquireRequest { token, writes, read };
        let waiting = &LockWait::new(self.client.options().timeout);
        let began = Instant::now();
        let time = self.end.saturating_duration_since(began).max(CALL_SHORTEST);
        let client = self.client.with_timeout(time);
        let taken = client.repeat(client.attempts(), |gateway, time, _| {
            let (mut rpc, request) = (transactions(gateway), timed(request.clone(), time));
            let classify = move |status| waiting.classify_status(status);
            async move { rpc.acquire(request).await.map_err(classify) }
        });
        let taken = taken.await.map_err(|end| {
            if client.shared().endpoints.has_answered_after(began) {
                waiting.record_other_answer();
            }
            match end.error {
                Error::Other(status) if status.code() == tonic::Code::ResourceExhausted => {
                    Error::Invalid { field: String::new(), message: status.message().to_owned() }
                }
                error => waiting.final_error(error, end.maybe_applied, time),
            }
        });
        let mut state = self.shared.lock();
        // A gateway checks these fields before it locks a key. Other errors, such as a response that is too large, may
        // follow the locks.
        let is_unlocked = |field: &str| field == "token" || field.starts_with("writes");
        if taken.is_ok()
            || matches!(&taken, Err(Error::Invalid { field, .. }) if is_unlocked(field))
        {
            state.unfinished.clear();
        }
        let taken = taken?.into_inner();
        state.token = taken.token;
        state.primary_key.get_or_insert_with(|| request.writes[0].key.clone());
        Ok(taken.values)
    }

    /// Reads a key from the transaction's snapshot without locking it.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        self.read_key(key.into(), Read::Checked).await
    }

    pub(super) async fn read_key(&self, key: Bytes, kind: Read) -> Result<Option<Bytes>, Error> {
        {
            let state = self.shared.lock();
            state.check_open()?;
            // A value that is kept can neither change nor expire, so the commit need not check it.
            if let Some(known) = state.writes.get(&key).or_else(|| state.locked.value(&key)) {
                return Ok(known.clone());
            }
        }
        self.take_snapshot().await?;
        let token = self.shared.lock().token.clone();
        let context = RequestContext { transaction: token, ..RequestContext::default() };
        let found = self.client.get_in(key.clone(), Some(context)).await?;
        if kind.is_checked() {
            self.shared.lock().keys_read.insert(key);
        }
        Ok(found.map(|value| value.value))
    }

    /// Reads a span of keys from the transaction's snapshot without locking them. Includes the transaction's own
    /// writes, with version zero.
    pub async fn range(&self, query: RangeQuery) -> Result<Vec<Entry>, Error> {
        self.read_range(query, Read::Checked).await
    }

    pub(super) async fn read_range(
        &self,
        query: RangeQuery,
        kind: Read,
    ) -> Result<Vec<Entry>, Error> {
        self.shared.lock().check_open()?;
        self.take_snapshot().await?;
        let Some(query) = query.narrowed() else { return Ok(Vec::new()) };
        let (all, limit, reverse) = query.clone().split();
        let (token, own) = {
            let state = self.shared.lock();
            let inside = state.writes.iter().filter(|(key, _)| all.contains(key));
            let own: OwnWrites = inside.map(|(k, v)| (k.clone(), v.clone())).collect();
            (state.token.clone(), own)
        };
        query.check_own_writes(!own.is_empty())?;
        let context = RequestContext { transaction: token, ..RequestContext::default() };
        let found = self.client.range_in(widen_limit(query, limit, &own), Some(context)).await?;
        let entries = overlay(found.try_collect().await?, own, limit, reverse);
        if kind.is_checked() {
            self.shared.lock().spans_read.push(read_span(&all, &entries, limit, reverse));
        }
        Ok(entries)
    }

    /// Extends the locks by about four seconds. While this value exists, that happens automatically.
    ///
    /// # Errors
    /// [`Error::Conflict`] if the transaction has ended. See [`Error`].
    pub async fn renew(&self) -> Result<(), Error> {
        renew(&self.client, &self.shared).await
    }

    /// Returns the state of the transaction, with which another process can continue it within about four seconds. Not
    /// possible after its commit. Once one copy has written, the others can only roll back.
    #[must_use]
    pub fn save(&self) -> SavedTransaction {
        let mut state = self.shared.lock();
        state.locked.stop_deferring();
        state.may_be_committed = true;
        SavedTransaction {
            token: pack_token(state.token.clone(), state.locked.unsent()),
            id: self.id,
            isolation: self.isolation,
            writes: state.writes.iter().map(|(key, value)| (key.clone(), value.clone())).collect(),
            // The locks or the token store the time to live of each write.
            ttls: Vec::new(),
            checks: Vec::new(),
            keys_read: state.keys_read.iter().cloned().collect(),
            spans_read: state.spans_read.clone(),
            locks: Some(SavedLocks {
                has_snapshot: state.has_snapshot,
                primary_key: state.primary_key.clone(),
                unfinished: state.unfinished.split_first().map(|(first, others)| {
                    pack_token(first.encode_to_vec().into(), others.to_vec())
                }),
                wait: self.end.saturating_duration_since(Instant::now()),
            }),
        }
    }

    async fn take_snapshot(&self) -> Result<(), Error> {
        let _token = self.token_lock.lock().await;
        let token = {
            let state = self.shared.lock();
            if state.has_snapshot || self.isolation == Isolation::ReadCommitted {
                return Ok(());
            }
            state.token.clone()
        };
        let request = TakeSnapshotRequest { token };
        let taken = self.client.unary(
            self.client.attempts(),
            transactions,
            &request,
            |mut rpc, call| async move { rpc.take_snapshot(call).await },
        );
        let taken = taken.await?.into_inner();
        let mut state = self.shared.lock();
        state.token = taken.token;
        state.has_snapshot = true;
        Ok(())
    }

    /// Closes the transaction and returns the messages for its Commit call.
    fn end(&self) -> Result<CommitMessages, Error> {
        let mut state = self.shared.lock();
        if !state.closed && !state.unfinished.is_empty() {
            return Err(invalid(UNFINISHED));
        }
        if std::mem::replace(&mut state.closed, true) {
            return Err(invalid(CLOSED));
        }
        state.committing = true;
        let is_first = !std::mem::replace(&mut state.may_be_committed, true);
        let mut commit = CommitMessages::new(state.token.clone(), is_first);
        for TransactionWrite { key, write_op, ttl_ms } in state.locked.unsent() {
            write_op.iter().for_each(|write_op| commit.write(&key, write_op, ttl_ms));
        }
        if self.isolation == Isolation::Serializable {
            commit.reads(state.keys_read.iter().cloned(), state.spans_read.iter().cloned());
        }
        Ok(commit)
    }

    /// Commits. Returns the version of all writes. If the response is lost, the client determines the outcome.
    ///
    /// # Errors
    /// [`Error::Conflict`]: nothing was applied, and the transaction has ended. [`Error::Unavailable`] and similar
    /// errors: nothing was applied; the commit can be retried. See [`Error`].
    pub async fn commit(&self) -> Result<Version, Error> {
        let _token = self.token_lock.lock().await;
        let commit = self.end()?;
        // In a deadlock between two commits, one of them is rolled back.
        let classify = |status| match classify_status(status) {
            AttemptError::NotApplied(error @ Error::Conflict { .. }) => AttemptError::Final(error),
            attempt_error => attempt_error,
        };
        let key = self.shared.lock().primary_key.clone().unwrap_or_default();
        let client = self.client.within(self.client.options().timeout);
        let committed = client.send_commit(commit, classify, (self.id, key)).await;
        // After a conflict the gateway has rolled the transaction back. After other errors it still holds its locks,
        // and can be committed again or rolled back.
        let closed = matches!(
            committed,
            Ok(_) | Err(Error::Conflict { .. } | Error::TransactionUnknown { .. })
        );
        self.shared.lock().closed = closed;
        committed
    }

    /// Rolls the transaction back and releases its locks.
    ///
    /// # Errors
    /// [`Error::TransactionUnknown`]: a commit may have been sent, also by a saved copy, and its outcome could not be
    /// determined. See [`Error`].
    pub async fn rollback(&self) -> Result<(), Error> {
        let _token = self.token_lock.lock().await;
        let (request, primary, may_be_committed) = {
            let mut state = self.shared.lock();
            if std::mem::replace(&mut state.closed, true) {
                return Err(invalid(CLOSED));
            }
            // The token does not contain the key of the failed call, which may be locked.
            let key = state.unfinished.drain(..).next().map(|write| write.key).unwrap_or_default();
            let primary = state.primary_key.clone().unwrap_or_default();
            (RollbackRequest { token: state.token.clone(), key }, primary, state.may_be_committed)
        };
        // The gateway's own "unknown" lasts once the records of the transaction are collected.
        let classify = |status: tonic::Status| match (detail_of(&status), classify_status(status)) {
            (Some(_), AttemptError::MaybeApplied(..)) => {
                AttemptError::Final(Error::TransactionUnknown { id: self.id, key: primary.clone() })
            }
            (_, attempt_error) => attempt_error,
        };
        let attempts = self.client.attempts().without_budget();
        let rolled_back = self.client.repeat(attempts, |gateway, time, _| {
            let (mut rpc, request) = (transactions(gateway), timed(request.clone(), time));
            async move { rpc.rollback(request).await.map_err(classify) }
        });
        match rolled_back.await.map_err(|end| end.error) {
            // Without a commit, the locks that may be left only have to expire.
            Err(Error::TransactionUnknown { .. }) if !may_be_committed => Ok(()),
            ended => ended.map(drop),
        }
    }
}
