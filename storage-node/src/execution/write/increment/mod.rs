//! Increments of counters. All increments that wait for the latch of one key form a *round*, which passes the write
//! path like a single write: one latch, one read, one timestamp and one proposal.
//!
//! Invariants:
//! - A round takes no further increment once it holds its latch, so its version is above every version that was
//!   returned before one of its increments began.
//! - An increment that is refused changes nothing for the others.
//! - A retry is refused only after its request is fenced off.

mod queue;
mod request;
mod round;
mod sums;

pub use queue::Incrementer;
pub use request::{Increment, IncrementResult, Incremented};
