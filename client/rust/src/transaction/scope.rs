//! Reads and writes of an optimistic transaction before its commit.
//!
//! Invariant: the commit consumes the last scope of its transaction, so that no write can follow it.

use super::begin::Isolation;
use super::commit::{CommitMessages, write_size};
use super::deleted_spans::DeletedSpans;
use super::increments::{self, OwnIncrements, with_increment};
use super::overlay::{OwnWrites, Read, overlay, read_span, widen_limit};
use super::saved::{SavedTransaction, pack_token, unpack_token};
use super::start::Start;
use crate::error::Error;
use crate::range::{Entry, RangeQuery};
use crate::value::ttl_ms;
use crate::{Client, IncrementOptions, Value, Version, limits};
use bytes::Bytes;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use rangedb_proto::v1::transaction_write::{self, WriteOp};
use rangedb_proto::v1::{BeginResponse, TransactionWrite};
use rangedb_types::Span;
use rangedb_types::limits::BATCH_BYTES_MAX;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The end of the key that the holder of a lock renews.
const LEASE_SUFFIX: &[u8] = b"/.lock/lease";

/// The reads and writes of a transaction. [`Client::transact`] passes one to its closure. A [`crate::Transaction`]
/// dereferences to one, so functions that take `&TransactionScope` work with both.
///
/// It has no `commit` or `rollback`: `transact` commits after its closure has returned `Ok`, and rolls back if it
/// returns an error.
#[derive(Debug)]
pub struct TransactionScope {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    client: Client,
    start: Arc<Start>,
    isolation: Isolation,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The writes of single keys.
    writes: BTreeMap<Bytes, WriteOp>,
    deleted: DeletedSpans,
    /// The times to live of keys in `writes`. Only puts and increments have one.
    ttls: BTreeMap<Bytes, Duration>,
    keys_read: BTreeSet<Bytes>,
    spans_read: Vec<(Bytes, Bytes)>,
    /// The lease key of a lock in `spans_read`.
    lease_read: Option<Bytes>,
    /// A call failed because of a conflict, so the transaction must be run again.
    has_conflict: bool,
    /// The transaction was saved and resumed, and may have been committed in between.
    resumed: bool,
}

impl State {
    /// The last write of a key, which may be the deletion of a span.
    fn write_of(&self, key: &Bytes) -> Option<&WriteOp> {
        static DELETE: WriteOp = WriteOp::Delete(transaction_write::Delete {});
        match self.writes.get(key) {
            None | Some(WriteOp::Check(_)) if self.deleted.contains(key) => Some(&DELETE),
            own => own,
        }
    }

    /// A commit at `snapshot` has no reads, so its increments have to say which of their keys were read.
    fn check_read_increments(&mut self) {
        for key in &self.keys_read {
            self.writes.get_mut(key).into_iter().for_each(increments::check);
        }
        for (start, end) in &self.spans_read {
            increments::check_span(&mut self.writes, start, end);
        }
    }
}

impl TransactionScope {
    pub(super) fn new(client: Client, start: Arc<Start>, isolation: Isolation) -> Self {
        let state = Mutex::default();
        Self { shared: Arc::new(Shared { client, start, isolation, state }) }
    }

    /// Continues a saved transaction.
    pub(crate) fn resume(client: Client, saved: SavedTransaction) -> Self {
        let (token, packed) = unpack_token(saved.token);
        let start = Start::completed(BeginResponse { token, id: saved.id.0, reserved: false });
        let scope = Self::new(client, Arc::new(start), saved.isolation);
        let mut ttls = BTreeMap::<Bytes, Duration>::new();
        ttls.extend(saved.ttls);
        for (key, value) in saved.writes {
            let ttl = ttls.remove(&key);
            match value {
                Some(value) => scope.write(key, value, ttl),
                None => scope.delete(key),
            }
        }
        saved.checks.into_iter().for_each(|key| scope.check(key));
        let mut state = scope.shared.state.lock();
        for TransactionWrite { key, write_op, .. } in packed {
            if let Some(WriteOp::DeleteRange(span)) = &write_op {
                state.deleted.add(Span { start: key.to_vec(), end: span.end.to_vec() });
                continue;
            }
            state.ttls.extend(ttls.remove_entry(&key));
            state.writes.extend(write_op.map(|write_op| (key, write_op)));
        }
        state.keys_read.extend(saved.keys_read);
        state.spans_read = saved.spans_read;
        state.resumed = true;
        drop(state);
        scope
    }

    /// Another handle for the same transaction. All handles must be dropped before the commit.
    pub(crate) fn share(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }

    pub(super) fn client(&self) -> &Client {
        &self.shared.client
    }

    /// True if a call failed because of a conflict.
    pub(crate) fn has_conflict(&self) -> bool {
        self.shared.state.lock().has_conflict
    }

    /// True if another write of these keys makes the commit fail.
    pub(super) fn conflicts_with(&self, span: &Span<Bytes>) -> bool {
        let (state, from) = (self.shared.state.lock(), span.start.clone()..);
        let is_written = (state.writes.range(from.clone()))
            .take_while(|(key, _)| span.contains(key))
            .any(|(_, write_op)| !matches!(write_op, WriteOp::Increment(it) if !it.check))
            || state.deleted.overlaps(span);
        let is_read = state.keys_read.range(from).next().is_some_and(|key| span.contains(key))
            || state.spans_read.iter().any(|(start, end)| {
                span.overlaps(&Span { start: start.clone(), end: end.clone() })
            });
        match self.shared.isolation {
            Isolation::ReadCommitted => false,
            Isolation::Snapshot => is_written,
            Isolation::Serializable => is_written || is_read,
        }
    }

    /// The lease key of a lock whose renewal makes the commit fail.
    pub(super) fn lease_read(&self) -> Option<Bytes> {
        let is_checked = self.shared.isolation == Isolation::Serializable;
        self.shared.state.lock().lease_read.clone().filter(|_| is_checked)
    }

    /// The id of the transaction, which is also the version of its reads. Before the first read, this begins the
    /// transaction with a call of its own.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn id(&self) -> Result<Version, Error> {
        let begun = self.shared.start.begin(&self.shared.client).await;
        Ok(Version(self.record_conflict(begun)?.id))
    }

    pub(super) fn has_begun(&self) -> bool {
        self.shared.start.begun().is_some()
    }

    /// For a [`crate::Transaction`] of the application, or one that has read.
    pub(super) fn begun(&self) -> &BeginResponse {
        self.shared.start.begun().expect("`begin` and `resume` return a transaction that has begun")
    }

    fn record_conflict<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        if matches!(result, Err(Error::Conflict { .. })) {
            self.shared.state.lock().has_conflict = true;
        }
        result
    }

    /// Reads a key. Returns the transaction's own write, if there is one.
    ///
    /// # Errors
    /// See [`Error`]. A missing key is not an error.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        self.read_key(key.into(), Read::Checked).await
    }

    pub(super) async fn read_key(&self, key: Bytes, kind: Read) -> Result<Option<Bytes>, Error> {
        let own = self.shared.state.lock().write_of(&key).cloned();
        match own {
            Some(WriteOp::Put(value)) => return Ok(Some(value)),
            Some(WriteOp::Delete(_) | WriteOp::DeleteRange(_)) => return Ok(None),
            Some(WriteOp::Check(_) | WriteOp::Increment(_)) | None => {}
        }
        let found = self.shared.start.get(self.client(), key.clone()).await;
        let found = self.record_conflict(found)?;
        if kind.is_checked() {
            self.shared.state.lock().keys_read.insert(key.clone());
        }
        with_increment(&key, found.map(|value| value.value), own.as_ref())
    }

    /// Reads several keys. Values are in the order of the keys.
    pub async fn get_many<K>(&self, keys: K) -> Result<Vec<Option<Bytes>>, Error>
    where
        K: IntoIterator,
        K::Item: Into<Bytes>,
    {
        self.read_keys(keys.into_iter().map(Into::into).collect(), Read::Checked).await
    }

    pub(super) async fn read_keys(
        &self,
        keys: Vec<Bytes>,
        kind: Read,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        let is_asked: Vec<bool> = {
            let state = self.shared.state.lock();
            keys.iter().map(|key| !state.deleted.contains(key)).collect()
        };
        let asked = keys.iter().zip(&is_asked).filter(|(_, is_asked)| **is_asked);
        let asked: Vec<Bytes> = asked.map(|(key, _)| key.clone()).collect();
        let found = self.shared.start.batch_get(self.client(), asked).await;
        let mut found = self.record_conflict(found)?.into_iter();
        let mut state = self.shared.state.lock();
        let values = keys.into_iter().zip(is_asked).map(|(key, is_asked)| {
            let stored = if is_asked { found.next().flatten() } else { None };
            match state.write_of(&key) {
                Some(WriteOp::Put(value)) => Ok(Some(value.clone())),
                Some(WriteOp::Delete(_) | WriteOp::DeleteRange(_)) => Ok(None),
                Some(WriteOp::Check(_) | WriteOp::Increment(_)) | None => {
                    if kind.is_checked() {
                        state.keys_read.insert(key.clone());
                    }
                    with_increment(&key, stored.map(|value| value.value), state.writes.get(&key))
                }
            }
        });
        values.collect()
    }

    /// Reads the committed values and versions of several keys.
    pub(crate) async fn values(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Value>>, Error> {
        let found = self.shared.start.batch_get(self.client(), keys.clone()).await;
        let found = self.record_conflict(found)?;
        self.shared.state.lock().keys_read.extend(keys);
        Ok(found)
    }

    /// Reads a span of keys. Includes the transaction's own writes, with version zero.
    pub async fn range(&self, query: RangeQuery) -> Result<Vec<Entry>, Error> {
        self.read_range(query, Read::Checked).await
    }

    pub(super) async fn read_range(
        &self,
        query: RangeQuery,
        kind: Read,
    ) -> Result<Vec<Entry>, Error> {
        let Some(query) = query.narrowed() else { return Ok(Vec::new()) };
        let (all, limit, reverse) = query.clone().split();
        let own: OwnWrites = {
            let state = self.shared.state.lock();
            let inside = state.writes.iter().filter(|(key, _)| all.contains(key));
            let written = inside.filter_map(|(key, write_op)| match write_op {
                WriteOp::Put(value) => Some((key.clone(), Some(value.clone()))),
                WriteOp::Delete(_) | WriteOp::DeleteRange(_) => Some((key.clone(), None)),
                WriteOp::Check(_) | WriteOp::Increment(_) => None,
            });
            written.collect()
        };
        let increments = OwnIncrements::new(&self.shared.state.lock().writes, &query);
        let (start, end) = query.bounds();
        let has_deleted = self.shared.state.lock().deleted.overlaps(&Span { start, end });
        query.check_own_writes(has_deleted || !own.is_empty() || !increments.is_empty())?;
        let parts = self.shared.state.lock().deleted.remaining_parts(query, reverse);
        let found = self.record_conflict(self.read_parts(parts, limit, &own).await)?;
        let entries = overlay(increments.with_absent(found), own, limit, reverse);
        let span = read_span(&all, &entries, limit, reverse);
        if kind.is_checked() {
            let mut state = self.shared.state.lock();
            state.spans_read.push(span);
            if let Some(lease) = entries.iter().find(|entry| entry.key.ends_with(LEASE_SUFFIX)) {
                state.lease_read = Some(lease.key.clone());
            }
        }
        increments.add_to(entries)
    }

    /// Reads the stored entries of the parts at one version, until there are enough for `limit`.
    async fn read_parts(
        &self,
        parts: Vec<RangeQuery>,
        limit: usize,
        own: &OwnWrites,
    ) -> Result<Vec<Entry>, Error> {
        let (mut found, mut first_version) = (Vec::new(), None);
        for part in parts {
            let part = widen_limit(part, limit, own);
            let mut entries = match first_version {
                // Such a transaction has no snapshot.
                Some(version) if self.shared.isolation == Isolation::ReadCommitted => {
                    Box::pin(self.client().range_in(part.at(version), None)).await?
                }
                _ => self.shared.start.range(self.client(), part).await?,
            };
            first_version = first_version.or(Some(entries.version()));
            while let Some(entry) = entries.try_next().await? {
                found.push(entry);
            }
            if found.len() >= limit.saturating_add(own.len()) {
                break;
            }
        }
        Ok(found)
    }

    /// Writes a key at commit.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.write(key.into(), value.into(), None);
    }

    /// Like [`Self::put`], for a key that expires: `ttl` after the commit.
    pub fn put_with_ttl(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Duration) {
        self.write(key.into(), value.into(), Some(ttl));
    }

    pub(crate) fn write(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) {
        let mut state = self.shared.state.lock();
        match ttl {
            Some(ttl) => state.ttls.insert(key.clone(), ttl),
            None => state.ttls.remove(&key),
        };
        state.writes.insert(key, WriteOp::Put(value));
    }

    /// Adds to the number that a key has at the commit, by the rules of [`Client::increment`]. Concurrent writes of the
    /// key are no conflict, unless the transaction also reads or checks it. If the stored value refuses the increment,
    /// the commit fails with an [`Error::increment_refusal`], and writes nothing.
    ///
    /// # Errors
    /// Such a refusal, if an earlier write of this transaction to the key is no number, or the sum does not fit.
    pub fn increment(&self, key: impl Into<Bytes>, delta: i64) -> Result<(), Error> {
        self.increment_with(key, delta, IncrementOptions::new())
    }

    /// Like [`Self::increment`], with a time to live for a new key.
    ///
    /// # Errors
    /// As for [`Self::increment`].
    pub fn increment_with(
        &self,
        key: impl Into<Bytes>,
        delta: i64,
        options: IncrementOptions,
    ) -> Result<(), Error> {
        let (key, mut state) = (key.into(), self.shared.state.lock());
        let combined = increments::combine(&key, state.write_of(&key), delta)?;
        let earlier = state.writes.insert(key.clone(), combined);
        if !matches!(earlier, Some(WriteOp::Put(_) | WriteOp::Increment(_))) {
            state.ttls.extend(options.ttl.map(|ttl| (key, ttl)));
        }
        Ok(())
    }

    /// Writes keys at commit. `None` deletes a key.
    pub(crate) fn write_all(&self, writes: &[(Bytes, Option<Bytes>)]) {
        for (key, value) in writes.iter().cloned() {
            match value {
                Some(value) => self.put(key, value),
                None => self.delete(key),
            }
        }
    }

    /// Deletes a key at commit.
    pub fn delete(&self, key: impl Into<Bytes>) {
        let (key, delete) = (key.into(), WriteOp::Delete(transaction_write::Delete {}));
        let mut state = self.shared.state.lock();
        state.ttls.remove(&key);
        state.writes.insert(key, delete);
    }

    /// Drops the earlier writes of the span, because the commit would apply them after the deletion.
    pub(super) fn delete_span(&self, span: Span) {
        let mut state = self.shared.state.lock();
        let later = state.writes.range(Bytes::copy_from_slice(&span.start)..);
        let inside = later.map(|(key, _)| key.clone()).take_while(|key| span.contains(key));
        let inside: Vec<Bytes> = inside.collect();
        for key in &inside {
            state.writes.remove(key);
            state.ttls.remove(key);
        }
        state.deleted.add(span);
    }

    /// Adds a key to the conflict detection although it is only read: if another transaction writes it, this one fails.
    /// Serializable transactions do this for all their reads.
    pub fn check(&self, key: impl Into<Bytes>) {
        let check = WriteOp::Check(transaction_write::Check {});
        increments::check(self.shared.state.lock().writes.entry(key.into()).or_insert(check));
    }

    pub(crate) fn save(&self) -> SavedTransaction {
        let state = self.shared.state.lock();
        let mut saved = SavedTransaction {
            id: Version(self.begun().id),
            isolation: self.shared.isolation,
            ttls: state.ttls.iter().map(|(key, ttl)| (key.clone(), *ttl)).collect(),
            keys_read: state.keys_read.iter().cloned().collect(),
            spans_read: state.spans_read.clone(),
            ..SavedTransaction::default()
        };
        let mut packed: Vec<_> = state.deleted.writes().collect();
        for (key, write_op) in &state.writes {
            match write_op {
                WriteOp::Put(value) => saved.writes.push((key.clone(), Some(value.clone()))),
                WriteOp::Delete(_) => saved.writes.push((key.clone(), None)),
                WriteOp::Check(_) => saved.checks.push(key.clone()),
                WriteOp::Increment(_) | WriteOp::DeleteRange(_) => packed.push(TransactionWrite {
                    key: key.clone(),
                    write_op: Some(write_op.clone()),
                    ttl_ms: 0,
                }),
            }
        }
        SavedTransaction { token: pack_token(self.begun().token.clone(), packed), ..saved }
    }

    /// Closes the transaction before its commit.
    ///
    /// # Errors
    /// `Invalid` if the closure of `transact` left another handle alive, for example in a task, because later writes of
    /// that handle would be lost.
    pub(crate) fn close(self) -> Result<ClosedScope, Error> {
        let Some(shared) = Arc::into_inner(self.shared) else {
            let message = "the transaction is still in use by a task that the closure started, or by the \
                           return value of the closure; nothing was committed: wait for such tasks in the closure";
            return Err(invalid("transaction", message.to_owned()));
        };
        let Shared { client, start, isolation, state } = shared;
        let mut state = state.into_inner();
        if isolation == Isolation::Snapshot {
            state.check_read_increments();
        }
        Ok(ClosedScope { client, start, isolation, state })
    }
}

/// A transaction that accepts no more reads and writes.
pub(crate) struct ClosedScope {
    pub(crate) client: Client,
    pub(super) start: Arc<Start>,
    isolation: Isolation,
    state: State,
}

impl ClosedScope {
    /// The first key that the transaction writes or checks, which becomes its primary key. `None` if there is nothing
    /// to commit.
    ///
    /// # Errors
    /// `Invalid` if a deleted span has wrong bounds.
    pub(crate) fn primary_key(&self) -> Result<Option<Bytes>, Error> {
        let State { writes, deleted, .. } = &self.state;
        deleted.check()?;
        Ok(writes.keys().next().cloned().into_iter().chain(deleted.first_key()).min())
    }

    /// The messages for the Commit call.
    ///
    /// # Errors
    /// `Invalid` or `Refused` if a limit is exceeded.
    pub(crate) fn messages(&self, token: Bytes) -> Result<CommitMessages, Error> {
        let State { writes, ttls, keys_read, spans_read, .. } = &self.state;
        for (key, write_op) in writes {
            let value: &[u8] = if let WriteOp::Put(value) = write_op { value } else { &[] };
            limits::entry(key, value)?;
        }
        let size = |(key, write_op)| write_size(key, write_op);
        if writes.iter().map(size).sum::<usize>() > BATCH_BYTES_MAX {
            let most = BATCH_BYTES_MAX >> 20;
            let message =
                format!("a transaction can write at most {most} MiB of keys and values; split it");
            return Err(invalid("writes", message));
        }
        let mut commit = CommitMessages::new(token, !self.state.resumed);
        for TransactionWrite { key, write_op, .. } in self.state.deleted.writes() {
            write_op.iter().for_each(|write_op| commit.write(&key, write_op, 0));
        }
        for (key, write_op) in writes {
            commit.write(key, write_op, ttls.get(key).copied().map_or(0, ttl_ms));
        }
        if self.isolation == Isolation::Serializable {
            commit.reads(keys_read.iter().cloned(), spans_read.iter().cloned());
        }
        Ok(commit)
    }
}

fn invalid(field: &str, message: String) -> Error {
    Error::Invalid { field: field.to_owned(), message }
}
