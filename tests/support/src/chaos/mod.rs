//! Fault injection for clusters of processes: processes are killed and paused, links cut, disks slowed down, ranges
//! changed.
//!
//! After the last fault, this module checks that the cluster recovers. Invariants: seed, length and topology determine
//! every fault with its time, target and length; at most a minority of a quorum is down at a time, except for outages
//! of at most a second; no fault outlives [`inject`].

mod fault;
mod inject;
mod ranges;
mod schedule;

pub use fault::Fault;
pub use inject::{RECOVERY_LIMIT, inject, wait_until_recovered};
pub use schedule::{Direction, Event, FaultTarget, Schedule, Sizes};
