//! The time to live of stored values, as clients see it.

use rangedb_types::Timestamp;

/// The time until a value expires; 0 if it does not.
#[must_use]
pub fn ttl_ms(expiry_version: u64, now: impl FnOnce() -> Timestamp) -> u64 {
    match expiry_version {
        0 => 0,
        // The reader has seen the value, so that some time is left.
        expiry => Timestamp(expiry).since(now()).as_millis().try_into().unwrap_or(u64::MAX).max(1),
    }
}
