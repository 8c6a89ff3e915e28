//! Reads of many keys or several ranges: divides them into operations on one range, and combines the results.

mod batch_get;
mod kept_version;
mod range_read;
mod range_window;
mod read_ahead;
mod slices;
#[cfg(test)]
pub(crate) mod tests;

pub use batch_get::batch_get;
pub(crate) use batch_get::batch_get_within;
pub use kept_version::{NewerVersions, read_at_kept_version};
pub use range_read::{PageDeadline, RangePage, RangeQuery, RangeReader};
pub use range_window::{RangeWindow, bound_after};
pub use slices::{PAGES_BEFORE_SLICES, slice_bounds, slices};

use rangedb_types::Timestamp;

/// The time until a value expires; 0 if it does not.
pub fn ttl_ms(expiry_version: u64, now: impl FnOnce() -> Timestamp) -> u64 {
    match expiry_version {
        0 => 0,
        // Report at least 1 ms: the read has found the value alive, and 0 would mean that it never expires.
        expiry => Timestamp(expiry).since(now()).as_millis().try_into().unwrap_or(u64::MAX).max(1),
    }
}
