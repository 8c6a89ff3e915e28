//! The timestamps at which a prewritten transaction may commit.

use crate::errors::Failure;
use bytes::Bytes;
use rangedb_types::Timestamp;

/// The bounds of the commit timestamp that the prewrites of a transaction have reported so far.
#[derive(Default)]
pub(super) struct CommitWindow {
    /// The earliest possible commit timestamp: the largest `min_commit_ts` of the transaction's intents.
    pub start: Timestamp,
    /// The earliest expiry of a value that the transaction overwrites, and the first key of the batch that reported the
    /// expiry.
    expiry: Option<(Timestamp, Bytes)>,
}

impl CommitWindow {
    /// The timestamp below which the transaction must commit; `None` if no value expires.
    pub(super) fn end(&self) -> Option<Timestamp> {
        self.expiry.as_ref().map(|(expiry, _)| *expiry)
    }

    pub(super) fn add_expiry(&mut self, expiry: Timestamp, key: &Bytes) {
        if self.end().is_none_or(|end| expiry < end) {
            self.expiry = Some((expiry, key.clone()));
        }
    }

    /// Fails with `WriteConflict` if a value has expired at this commit timestamp.
    pub(super) fn check(&self, version: Timestamp) -> Result<(), Failure> {
        match self.expiry.clone().filter(|(expiry, _)| *expiry <= version) {
            Some((version, key)) => Err(Failure::WriteConflict { key, version }),
            None => Ok(()),
        }
    }
}
