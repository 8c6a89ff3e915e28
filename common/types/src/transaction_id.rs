//! Transaction ids.

use crate::Timestamp;
use std::fmt;

/// Identifies one attempt to commit a transaction, by the transaction and its writes.
///
/// A client may call Commit twice with the same token and different writes. The two attempts must be distinguished:
/// otherwise the second could be reported as committed because the first one is, or remove the intents of the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionId {
    /// The transaction's start timestamp, which the oracle allocates only once.
    pub start_ts: Timestamp,
    /// A digest of all writes of the Commit and of the reads it depends on. Zero if there can be only one set of writes
    /// (batches), in queries that match any attempt, and in all records of a pessimistic transaction but its primary's.
    pub writes_digest: u64,
}

impl TransactionId {
    /// A transaction that has only one set of writes, or a query that matches any attempt.
    pub const fn new(start_ts: Timestamp) -> Self {
        Self { start_ts, writes_digest: 0 }
    }

    /// True if both identify the same attempt. A digest of zero matches any other.
    pub const fn matches(self, other: Self) -> bool {
        self.start_ts.0 == other.start_ts.0
            && (self.writes_digest == other.writes_digest
                || self.writes_digest == 0
                || other.writes_digest == 0)
    }
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.start_ts.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_writes_are_a_different_attempt() {
        let attempt =
            |start, writes_digest| TransactionId { start_ts: Timestamp(start), writes_digest };
        assert!(attempt(5, 1).matches(attempt(5, 1)) && !attempt(5, 1).matches(attempt(5, 2)));
        assert!(attempt(5, 0).matches(attempt(5, 2)) && attempt(5, 1).matches(attempt(5, 0)));
        assert!(!attempt(5, 0).matches(attempt(6, 0)));
    }
}
