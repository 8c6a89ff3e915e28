//! The limits of the public API, and their checks.

use crate::key::SYSTEM_PREFIX;
use std::time::Duration;

/// Maximum size of a key. The minimum is one byte.
pub const KEY_BYTES_MAX: usize = 8 << 10;
/// Maximum size of a value.
pub const VALUE_BYTES_MAX: usize = 8 << 20;
/// Maximum size of the keys and values in a batch or transaction.
pub const BATCH_BYTES_MAX: usize = 64 << 20;
/// Maximum number of writes in a batch or transaction.
pub const BATCH_WRITES_MAX: usize = 1_000_000;
/// Maximum number of spans that a batch or transaction deletes.
pub const DELETED_SPANS_MAX: usize = 1_000;
/// Maximum number and size of the writes in the Commit of a pessimistic transaction, which must fit into one step.
pub const LOCKED_WRITES_MAX: usize = 256;
pub const LOCKED_WRITES_BYTES_MAX: usize = 1 << 20;
/// Maximum size of one page of a range read. A page always has at least one entry, even if that is larger.
pub const PAGE_BYTES_MAX: usize = 4 << 20;
/// Maximum size of the delimiter of a range read.
pub const DELIMITER_BYTES_MAX: usize = 16;
/// Maximum size of a Raft entry.
pub const RAFT_ENTRY_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a gRPC message.
pub const MESSAGE_BYTES_MAX: usize = 24 << 20;
/// Maximum number of keys in one BatchGet.
pub const BATCH_GET_KEYS_MAX: usize = 10_000;
/// Maximum number of keys at which one Raft entry splits a range, and of the keys in one SplitAtKeys.
pub const SPLIT_KEYS_MAX: usize = 512;
/// The longest time to live: ten years.
pub const TTL_MS_MAX: u64 = 10 * 366 * 86_400_000;
/// In place of the time to live of a put: the key does not expire, whatever the default of its key space.
pub const TTL_MS_NEVER: u64 = u64::MAX;
/// Retries of a write are rejected after this time, because servers can no longer tell whether the first attempt was
/// applied.
pub const REQUEST_ID_LIFETIME_MS: u64 = 10 * 60 * 1000;

/// The length of a wait for another transaction, whose progress takes round trips: the longer of two times.
#[derive(Clone, Copy, Debug)]
pub struct WaitTime {
    pub millis: u64,
    pub round_trips: u32,
}

impl WaitTime {
    /// A round trip beyond the supported ones is taken for a stall, and prolongs the wait no further.
    #[must_use]
    pub fn at(self, round_trip: Duration) -> Duration {
        let distance = self.round_trips * round_trip.min(crate::distance::ROUND_TRIP_MAX);
        Duration::from_millis(self.millis).max(distance)
    }
}

/// Requests wait for an intent until it has this age. An older one may belong to a long or abandoned transaction.
pub const AWAITED_AGE_MAX: WaitTime = WaitTime { millis: 300, round_trips: 6 };
/// Maximum number of keys on which a transaction waits after a conflict: 16 written ones, and the conflicting one.
pub const QUEUED_KEYS_MAX: usize = 17;
/// In a wait queue, keys that agree in so many bytes count as one key.
pub const QUEUED_KEY_BYTES_MAX: usize = 256;

/// Why a key or a value is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    #[error("the key is empty; a key has 1 to {KEY_BYTES_MAX} bytes")]
    KeyEmpty,
    #[error("the key has {0} bytes; a key has 1 to {KEY_BYTES_MAX} bytes")]
    KeyTooLong(usize),
    #[error("the value has {0} bytes; a value has at most {VALUE_BYTES_MAX} bytes")]
    ValueTooLong(usize),
    #[error(
        "keys that begin with `_/` are reserved for the system; read them with `rangedb-cli admin meta`"
    )]
    SystemKey,
}

/// Checks a key from an application against the limits.
pub fn check_key(key: &[u8]) -> Result<(), LimitError> {
    if key.is_empty() {
        return Err(LimitError::KeyEmpty);
    }
    if key.len() > KEY_BYTES_MAX {
        return Err(LimitError::KeyTooLong(key.len()));
    }
    if key.starts_with(SYSTEM_PREFIX) {
        return Err(LimitError::SystemKey);
    }
    Ok(())
}

/// Checks that a value from an application does not exceed [`VALUE_BYTES_MAX`].
pub fn check_value(value: &[u8]) -> Result<(), LimitError> {
    if value.len() > VALUE_BYTES_MAX {
        return Err(LimitError::ValueTooLong(value.len()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive() {
        assert_eq!(check_key(b""), Err(LimitError::KeyEmpty));
        assert_eq!(check_key(&vec![1; KEY_BYTES_MAX]), Ok(()));
        assert!(check_key(&vec![1; KEY_BYTES_MAX + 1]).is_err());
        assert_eq!(check_key(b"_/x"), Err(LimitError::SystemKey));
        assert_eq!(check_key(b"_x"), Ok(()));
        assert!(check_value(&vec![0; VALUE_BYTES_MAX + 1]).is_err());
    }
}
