//! Range jobs: changes of single ranges that an administrator requested (split, merge, move, leader transfer).
//!
//! Owns: the next step of every job, and the progress that is reported of jobs. Must not know: consensus, streams,
//! clocks: time is an argument.
//! Invariants: the next step follows from the stored job and the view alone, so that the next leader of placement
//! continues the job. A range gets at most one step per round, planned for the epoch in the view. What keeps a range
//! available (leaving joint configurations, merges that have begun, repair of lost replicas) comes before its job.

mod cluster_index;
mod evaluate;
mod jobs;
mod merge;
mod move_replica;
mod next_step;
mod scatter;

pub use jobs::{FinishedJob, RangeJobs};
pub use scatter::scatter;

#[cfg(test)]
mod tests;
