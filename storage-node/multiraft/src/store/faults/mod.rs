//! How the store handles faults: halted and damaged replicas, stalled threads, logs that may have lost entries in a
//! power failure, and the recovery of ranges that have lost their quorum.

pub mod damaged;
pub mod halted;
pub mod progress;
pub mod recovery;
pub mod recovery_task;
pub mod rejoining;
