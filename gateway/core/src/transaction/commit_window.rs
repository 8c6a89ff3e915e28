//! The timestamps at which a prewritten transaction may commit.

use crate::errors::Failure;
use bytes::Bytes;
use rangedb_types::Timestamp;

/// What the prewrites of a transaction have reported so far.
#[derive(Default)]
pub(super) struct CommitWindow {
    /// The largest minimum commit timestamp of its intents.
    pub start: Timestamp,
    /// The earliest expiry of a value in its snapshot, and the first key of the batch with that value.
    expiry: Option<(Timestamp, Bytes)>,
}

impl CommitWindow {
    /// Exclusive; `None` if no value expires.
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
