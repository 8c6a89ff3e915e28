//! Live data on whole clusters: keys with a time to live, deletions of whole spans, counts, and key spaces with a byte
//! limit.
//!
//! `RANGEDB_TEST_SECONDS=60` runs the tests with faults for longer, and the cache at its full size.

mod caches;
mod calls;
mod counts;
mod delete_range;
mod directories;
mod elections;
mod full_quota;
mod limits;
mod overfill;
mod queue;
mod replaced;
mod time_to_live;
