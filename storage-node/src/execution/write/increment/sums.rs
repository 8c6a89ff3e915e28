//! Adds the increments of a round to a value, one after the other.

use crate::execution::error::IncrementRefusal;
use rangedb_mvcc::record::Receipt;
use rangedb_mvcc::{Mutation, Value, counter};
use rangedb_types::{RequestId, Timestamp};

/// The running value of a counter during a round, and the result of each increment so far.
pub(super) struct Sums {
    version: Timestamp,
    /// The running value; `None` if the stored value is not a number.
    number: Option<i64>,
    exists: bool,
    expiry: Option<Timestamp>,
    receipts: Vec<Receipt>,
}

impl Sums {
    /// `stored` is the latest value, which may have expired by `version`, the timestamp of the round.
    pub(super) fn new(stored: Option<&Value>, version: Timestamp) -> Self {
        let live = stored.filter(|value| value.expiry.is_none_or(|expiry| expiry > version));
        Self {
            version,
            number: live.map_or(Some(0), |value| counter::parse(&value.bytes)),
            exists: live.is_some(),
            expiry: live.and_then(|value| value.expiry),
            receipts: Vec::new(),
        }
    }

    /// The result of another attempt of this request in the same round.
    pub(super) fn of_request(&self, request_id: RequestId) -> Option<i64> {
        self.receipts.iter().find(|it| it.request_id == request_id).map(|it| it.value)
    }

    /// The value after one more increment.
    pub(super) fn with(&self, delta: i64) -> Result<i64, IncrementRefusal> {
        counter::add(self.number, delta)
    }

    /// Applies an increment. `ttl_ms` counts only if it creates the key.
    pub(super) fn push(&mut self, receipt: Receipt, ttl_ms: u64) {
        if !self.exists {
            (self.exists, self.expiry) = (true, rangedb_mvcc::expiry(self.version, ttl_ms));
        }
        self.number = Some(receipt.value);
        self.receipts.push(receipt);
    }

    /// The version that the round writes; `None` if all its increments were refused.
    pub(super) fn mutation(&self, key: &[u8]) -> Option<Mutation> {
        counter::put(key, &self.receipts, self.expiry, self.version)
    }
}
