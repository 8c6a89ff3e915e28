//! The record of writes and of what watches have received.

use super::Violation;
use bytes::Bytes;
use rangedb_client::proto::{Change, ChangeKind, WatchResponse};
use rangedb_types::Span;
use std::ops::RangeInclusive;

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
    pub keys_only: bool,
    /// Empty: all.
    pub kinds: Vec<ChangeKind>,
    pub streams: Vec<StreamRecord>,
}

impl WatchRecord {
    pub(super) fn wants(&self, kind: ChangeKind) -> bool {
        self.kinds.is_empty() || self.kinds.contains(&kind)
    }
}

/// All writes, and what all watches have received.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    pub writes: Vec<Write>,
    pub watches: Vec<WatchRecord>,
    /// A key whose time to live was over at this version was removed before the watches ended. 0: not checked.
    pub expired_by: u64,
    /// The versions that the watch of all keys has not received. In them, a write of unknown outcome may have been applied
    /// although no watch, or only one of some of its keys, has delivered it.
    pub gaps: Vec<RangeInclusive<u64>>,
}

impl History {
    pub(super) fn has_gap(&self, versions: RangeInclusive<u64>) -> bool {
        self.gaps.iter().any(|gap| gap.start() <= versions.end() && versions.start() <= gap.end())
    }

    /// Visits every delivered change, of one watch after the other. Puts without values identify no write, and are skipped.
    pub(super) fn try_for_each_change<'a>(
        &'a self,
        mut visit: impl FnMut(&'a Change) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        for (watch, record) in self.watches.iter().enumerate() {
            for (number, stream) in record.streams.iter().enumerate() {
                for change in stream.responses.iter().flat_map(|response| &response.changes) {
                    if !(record.keys_only && change.kind() == ChangeKind::Put) {
                        visit(change).map_err(|violation| violation.at(watch, number))?;
                    }
                }
            }
        }
        Ok(())
    }
}
