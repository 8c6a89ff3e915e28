//! Increments of transactions.
//!
//! An increment adds to the value that its key has at the commit timestamp, which a prewrite does not know yet. The
//! prewrite adds to the latest value instead, and stores the sum as a put: its intent keeps other writers away until the
//! commit. But the value may expire meanwhile. The intent then has both results, and the commit timestamp chooses.
//!
//! | latest value | intent for adding 1, with a time to live of 60 s |
//! |---|---|
//! | none | `1` for 60 s |
//! | `7` | `8` |
//! | `7` until *e* | below *e*: `8` until *e*; otherwise `1` for 60 s |
//!
//! Invariants: the caller's latch on the key is exclusive; a repeated prewrite keeps its intent, and so its sum.

use super::{Result, Transaction, WriteOp};
use crate::TombstoneSet;
use crate::counter::{self, IncrementRefusal};
use crate::read::get_committed;
use crate::record::{ExpiringSum, WriteRecord};
use rangedb_engine::Snapshot;
use rangedb_types::{Timestamp, planted};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Increment {
    pub delta: i64,
    /// Counts only if the increment creates the key.
    pub ttl_ms: u64,
    /// The transaction depends on the key's value in its snapshot, so the increment has the conflicts of a put.
    pub is_checked: bool,
}

/// The result of adding to the latest value, where it takes a timestamp to tell whether that value is still there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Addition {
    result: Result<i64, IncrementRefusal>,
    expiry: Option<Timestamp>,
}

impl Increment {
    /// The put that the increment becomes, and what replaces this put until the latest value expires.
    pub(super) fn to_put(
        self,
        snapshot: &dyn Snapshot,
        tombstones: &TombstoneSet,
        txn: &Transaction,
        key: &[u8],
    ) -> Result<(WriteOp, Option<Box<Addition>>)> {
        let put = |number: i64, ttl_ms| WriteOp::Put { value: number.to_string().into(), ttl_ms };
        let read_ts =
            if planted!("increment-adds-to-snapshot") { txn.id.start_ts } else { Timestamp::MAX };
        let Some(latest) = get_committed(snapshot, tombstones, key, read_ts)? else {
            return Ok((put(self.delta, self.ttl_ms), None));
        };
        Ok(match (counter::add(counter::parse(&latest.bytes), self.delta), latest.expiry) {
            (Ok(sum), None) => (put(sum, 0), None),
            (result, expiry) => {
                (put(self.delta, self.ttl_ms), Some(Box::new(Addition { result, expiry })))
            }
        })
    }
}

impl Addition {
    /// `version` is the timestamp of the step. A value that has expired by then is also gone at the commit.
    pub(super) fn refusal_at(&self, version: Timestamp) -> Option<IncrementRefusal> {
        self.result.err().filter(|_| self.expiry.is_none_or(|expiry| expiry > version))
    }

    pub(super) fn sum(&self) -> Option<Box<ExpiringSum>> {
        let value = self.result.ok()?.to_string().into_bytes();
        Some(Box::new(ExpiringSum { value, expiry: self.expiry? }))
    }
}

impl<'a> WriteRecord<'a> {
    /// The record with the value and the expiry of `sum`, if that holds at `commit_ts`.
    pub(super) fn with_sum(self, sum: Option<&'a ExpiringSum>, commit_ts: Timestamp) -> Self {
        match sum.filter(|sum| sum.expiry > commit_ts) {
            Some(sum) => Self { short_value: Some(&sum.value), expiry: Some(sum.expiry), ..self },
            None => self,
        }
    }
}
