//! The replicas as code outside their Raft threads sees them: their handles, the state that the handles publish, and
//! the lists through which requests and background work find replicas and their changes.

pub mod change_feeds;
pub mod changed_ranges;
pub mod closed_timestamps;
pub mod commit_answer;
pub mod consistency_checks;
pub mod handle;
pub mod range_indexes;
pub mod range_size;
pub mod read_rounds;
pub mod recent_writes;
pub mod registry;
pub mod removal_candidates;
pub mod snapshot_hold;
