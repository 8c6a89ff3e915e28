//! Work on the replicas of ranges that administrators ask for.

mod reclaim;
mod verify_range;

pub use reclaim::reclaim;
pub use verify_range::verify_range;
