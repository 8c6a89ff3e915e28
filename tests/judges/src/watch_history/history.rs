//! The record of writes and of what watches have received. Owns: its format. Must not know: which histories are correct.

use super::Violation;
use bytes::Bytes;
use rangedb_client::proto::{Change, WatchResponse};
use rangedb_types::Span;

/// One change that a client requested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// No two puts of a history have the same value.
    Put {
        key: Bytes,
        value: Bytes,
        /// 0: the key does not expire.
        ttl_ms: u64,
    },
    Delete {
        key: Bytes,
    },
    DeleteRange(Span),
}

/// The outcome of a write as its client knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Acknowledged with this version.
    Committed(u64),
    Refused,
    Unknown,
}

/// A write: one operation, or those of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub operations: Vec<Operation>,
    pub outcome: Outcome,
}

/// What one Watch call has received.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StreamRecord {
    pub after_version: u64,
    pub responses: Vec<WatchResponse>,
}

impl StreamRecord {
    /// The version after which another stream goes on without a gap.
    #[must_use]
    pub fn complete_version(&self) -> u64 {
        let versions = self.responses.iter().map(|response| response.version);
        versions.max().unwrap_or_default().max(self.after_version)
    }
}

/// All streams of one watch, one after the other.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WatchRecord {
    pub span: Span,
    pub previous_values: bool,
    pub streams: Vec<StreamRecord>,
}

/// All writes, and what all watches have received.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    pub writes: Vec<Write>,
    pub watches: Vec<WatchRecord>,
    /// A key whose time to live was over at this version was removed before the watches ended. 0: not checked.
    pub expired_by: u64,
}

impl History {
    /// Visits every delivered change, of one watch after the other.
    pub(super) fn try_for_each_change<'a>(
        &'a self,
        mut visit: impl FnMut(&'a Change) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        for (watch, record) in self.watches.iter().enumerate() {
            for (number, stream) in record.streams.iter().enumerate() {
                for change in stream.responses.iter().flat_map(|response| &response.changes) {
                    visit(change).map_err(|violation| violation.at(watch, number))?;
                }
            }
        }
        Ok(())
    }
}
