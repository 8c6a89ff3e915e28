//! Operations on many keys or several ranges.
//!
//! Owns: dividing them into operations on one range, and combining the results. Must not know: the public interface,
//! links.

mod batch_get;
mod kept_version;
mod range_read;
mod time_to_live;

pub use crate::maintenance::reclaim::reclaim;
pub use crate::maintenance::verify_range::verify_range;
pub use batch_get::{KEY_ANSWER_BYTES, batch_get};
pub use kept_version::read_at_kept_version;
pub use range_read::{PageDeadline, RangeQuery, RangeReader};
pub use rangedb_gateway::query::{EXPLAIN_COLUMNS, QueryReader};
pub use time_to_live::ttl_ms;
