//! The state with which another process continues a transaction.

use super::begin::Isolation;
use crate::Version;
use bytes::Bytes;
use std::time::Duration;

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
