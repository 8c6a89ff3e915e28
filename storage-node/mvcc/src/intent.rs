//! An intent is the provisional write of one transaction on one key, and locks the key
//! until the transaction is committed or rolled back (Percolator's lock column, TiKV's lock).

use rangedb_types::{Span, Timestamp, TransactionId};

/// What the transaction does to the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// Writes a value.
    Put,
    /// Deletes the key.
    Delete,
    /// Only keeps other transactions from writing the key (TiKV: `LockType::Lock`).
    Check,
}

/// What a write had in the cluster from which a link has copied it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub version: Timestamp,
    /// Of a put: when the value expires.
    pub expiry: Option<Timestamp>,
}

/// The result of adding to a value that expires. It holds only for a commit below `expiry`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiringSum {
    pub value: Vec<u8>,
    pub expiry: Timestamp,
}

/// An intent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockRecord {
    pub kind: LockKind,
    /// The intent belongs to a pessimistic transaction that is still running: reads skip it. The commit prewrites
    /// it first, which clears this flag.
    pub pessimistic: bool,
    /// Identifies the transaction. It is also the version of a long value in the data family.
    pub start_ts: Timestamp,
    /// Distinguishes attempts of one transaction that write different things: see [`TransactionId`]. In a pessimistic
    /// primary: [`crate::txn::Transaction::acquired_digest`] of the only tokens that may write or commit.
    pub writes_digest: u64,
    /// The transaction cannot commit below this timestamp.
    pub min_commit_ts: Timestamp,
    /// The time to live after `start_ts`, in oracle time, unless the transaction is renewed.
    pub lifetime_ms: u64,
    /// The sequence number of the call that wrote the intent, within the transaction. It identifies late calls.
    pub sequence: u32,
    /// The key whose record decides whether the transaction is committed.
    pub primary: Vec<u8>,
    pub short_value: Option<Vec<u8>>,
    /// The other keys of the transaction: only in the primary's intent of an async commit, which is committed as soon
    /// as all of its intents are durable.
    pub secondaries: Option<Vec<Vec<u8>>>,
    /// Of a put: how long after the commit the value expires. Zero: it does not.
    pub ttl_ms: u64,
    /// Of a put or delete of a link, whose `ttl_ms` is zero.
    pub origin: Option<Origin>,
    /// Of an increment: while it holds, it replaces `short_value` and `ttl_ms`.
    pub sum: Option<Box<ExpiringSum>>,
    /// The intent deletes all keys of this span (`crate::tombstone`). Not a part of the record: the span is stored with
    /// the range tombstone that the intent becomes.
    pub span: Option<Span>,
}

impl LockRecord {
    /// The transaction that the intent belongs to. A pessimistic intent belongs to no attempt yet.
    pub const fn id(&self) -> TransactionId {
        let writes_digest = if self.pessimistic { 0 } else { self.writes_digest };
        TransactionId { start_ts: self.start_ts, writes_digest }
    }

    /// True if the transaction may commit a version that a read at `read_ts` has to return.
    pub fn blocks_read_at(&self, read_ts: Timestamp) -> bool {
        !self.pessimistic
            && matches!(self.kind, LockKind::Put | LockKind::Delete)
            && self.start_ts <= read_ts
            && self.min_commit_ts <= read_ts
    }

    /// When the transaction expires unless it is renewed, in oracle time.
    pub fn expires_at(&self) -> Timestamp {
        let expiry_ms = self.start_ts.physical_ms().saturating_add(self.lifetime_ms);
        Timestamp::new(expiry_ms.min(Timestamp::MAX.physical_ms()), 0)
    }
}
