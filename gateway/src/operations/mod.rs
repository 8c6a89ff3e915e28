//! Operations on many keys or several ranges.
//!
//! Owns: dividing them into operations on one range, and combining the results. Must not know: the public interface,
//! links.

mod batch_get;
mod kept_version;
mod query;
mod range_read;
mod reclaim;
mod time_to_live;
mod verify_range;

pub use batch_get::{KEY_ANSWER_BYTES, batch_get};
pub use kept_version::read_at_kept_version;
pub use query::{EXPLAIN_COLUMNS, QueryReader};
pub use range_read::{PageDeadline, RangeQuery, RangeReader};
pub use reclaim::reclaim;
pub use time_to_live::ttl_ms;
pub use verify_range::verify_range;
