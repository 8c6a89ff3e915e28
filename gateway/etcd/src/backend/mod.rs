//! What the calls of a store need of the cluster. `native` provides it from the gateway's core, and tests have a fake.
//! All keys here are native keys.

mod changes;
mod native;

pub(crate) use native::NativeBackend;

use crate::call::Call;
use crate::error::Error;
use crate::keys::KeySpan;
use crate::revision::Revisions;
use bytes::Bytes;
use futures::stream::BoxStream;
use rangedb_gateway_core::transaction::{ReservationGuard, ReservationPlan};
use rangedb_service::calls::{CallMemory, CallReservation};
use rangedb_types::Timestamp;
use std::time::Duration;
use tokio::sync::watch;

/// A native key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub key: Bytes,
    pub value: Bytes,
    /// The commit timestamp of the value.
    pub version: Timestamp,
}

/// A read of a span, in the order of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan {
    /// Not empty.
    pub span: KeySpan,
    pub version: Timestamp,
    /// Not 0. `None`: unlimited.
    pub limit: Option<u64>,
    pub reverse: bool,
    /// Only so many bytes of each value are kept. `None`: all. With 0, nodes send no values.
    pub value_bytes_max: Option<usize>,
}

impl Scan {
    /// Reads all records of the span, in ascending order.
    pub const fn all(span: KeySpan, version: Timestamp) -> Self {
        Self { span, version, limit: None, reverse: false, value_bytes_max: None }
    }
}

/// What a transaction does to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub key: Bytes,
    /// `None` deletes the key.
    pub value: Option<Bytes>,
}

impl Write {
    pub const fn put(key: Bytes, value: Bytes) -> Self {
        Self { key, value: Some(value) }
    }

    pub const fn delete(key: Bytes) -> Self {
        Self { key, value: None }
    }
}

/// A serializable transaction. It commits only if no key that it writes or has read has changed after `snapshot`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Commit {
    /// The version of the reads, and the id of the transaction: a timestamp that was fetched for this attempt alone.
    pub snapshot: Timestamp,
    /// In any order, not empty, and no key twice.
    pub writes: Vec<Write>,
    /// In any order. Keys that are written may be left out.
    pub read_keys: Vec<Bytes>,
    /// None is empty.
    pub read_spans: Vec<KeySpan>,
}

impl Commit {
    /// A commit without reads of other keys.
    pub fn at(snapshot: Timestamp, writes: Vec<Write>) -> Self {
        Self { snapshot, writes, ..Self::default() }
    }
}

/// A write of one key outside of transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionalWrite {
    pub write: Write,
    pub expected: Expected,
    /// A recent timestamp of the oracle. The condition also fails if a span with the key was deleted above it.
    pub seen: Timestamp,
}

/// The state of its key that a [`ConditionalWrite`] needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    Absent,
    Version(Timestamp),
    /// A chained put: the key has the lease of the written record, and an absent key has none. The record is that of a
    /// new key, and the leader continues the `version` and `create_revision` of an existing one. For a deletion, the key
    /// exists without a lease.
    SameLease(Revisions),
}

/// Which changes are followed.
#[derive(Debug)]
pub struct Follow {
    /// Not empty.
    pub span: KeySpan,
    /// Changes above this version, which is not above a timestamp of the oracle.
    pub after: Timestamp,
    pub previous_values: bool,
    /// A batch that reaches this version comes soon, also without changes. It is not above a timestamp of the oracle.
    pub wanted: watch::Receiver<Timestamp>,
}

/// What has happened to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    Put(Bytes),
    Delete,
    /// No call of this crate does that, such as deleting a span.
    Foreign,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub key: Bytes,
    pub version: Timestamp,
    pub kind: ChangeKind,
    /// If previous values were asked for, and the key existed.
    pub previous: Option<Record>,
}

/// All changes between the batch before and `reached`, in the order of versions and keys. There may be none.
#[derive(Debug, Default)]
pub struct ChangeBatch {
    pub changes: Vec<Change>,
    pub reached: Timestamp,
    pub memory: CallReservation,
}

/// Never ends, and waits for ranges that are unavailable. Its usual error is `VersionTooOld`.
pub type ChangeStream = BoxStream<'static, Result<ChangeBatch, Error>>;

/// Timestamps, reads and commits. Each ends by the deadline of its call, and checks no permission. Reads leave the
/// memory of their results reserved in the call, and fail with `VersionTooOld` below the safe point.
#[tonic::async_trait]
pub trait Backend: Send + Sync {
    /// A number that changes when the store is created again or restored. Cheap.
    /// Fails while the store does not exist, is closed, or is not known yet.
    fn store_id(&self) -> Result<u64, Error>;

    /// A new timestamp of the oracle.
    async fn timestamp(&self, call: &Call) -> Result<Timestamp, Error>;

    /// As [`Self::timestamp`], for the snapshot of a commit. If possible, other writers wait until the guard is dropped.
    async fn reserve(
        &self,
        call: &Call,
        plan: ReservationPlan,
    ) -> Result<(Timestamp, ReservationGuard), Error>;

    /// The newest timestamp that this gateway has got from the oracle; zero before the first.
    fn newest_timestamp(&self) -> Timestamp;

    /// The records of the keys, in their order. A `version` of zero reads the latest state.
    async fn get(
        &self,
        call: &Call,
        keys: &[Bytes],
        version: Timestamp,
    ) -> Result<Vec<Option<Record>>, Error>;

    async fn scan(&self, call: &Call, scan: Scan) -> Result<Vec<Record>, Error>;

    /// The first records of a span that is not empty, up to about 1 MiB of them. None only if the span has none.
    async fn first_page(
        &self,
        call: &Call,
        span: KeySpan,
        version: Timestamp,
    ) -> Result<Vec<Record>, Error>;

    /// The number of keys in a span that is not empty.
    async fn count(&self, call: &Call, span: KeySpan, version: Timestamp) -> Result<u64, Error>;

    /// Makes one attempt to commit at the version of a revision, and returns that version. After `Timeout` the outcome
    /// is unknown; after `Conflict` and all other errors nothing was written.
    async fn commit(&self, call: &Call, commit: Commit) -> Result<Timestamp, Error>;

    /// True if [`Self::write_if`] may be called.
    fn has_conditional_writes(&self) -> bool;

    /// Writes at the version of a revision, and returns that version. After `Timeout` the outcome is unknown; after
    /// `None` and all other errors nothing was written or will be.
    async fn write_if(
        &self,
        call: &Call,
        write: ConditionalWrite,
    ) -> Result<Option<Timestamp>, Error>;

    /// The changes of a span, which are read while the stream is polled.
    fn follow(&self, follow: Follow) -> ChangeStream;

    /// The time since placement last answered this gateway, which it does every second; `Duration::MAX` before that.
    fn placement_silence(&self) -> Duration;

    /// The gateway's memory for calls.
    fn memory(&self) -> &CallMemory;
}
