//! The timestamp oracle.
//!
//! A leader allocates from a window whose end the quorum has stored. `window` and `clock` are pure; `service` drives
//! them. Invariants: no timestamp is allocated twice, and none is smaller than one that any member allocated before it,
//! over crashes, elections and clock jumps. The time in timestamps always advances while placement works.

mod clock;
mod service;
mod window;

pub use clock::{CLOCK_DIFFERENCE_MAX, CheckedTime, ClockReading, MemberClock};
pub use service::TimestampService;
pub use window::{BATCH_MAX, Oracle, WINDOW_MS, WindowExtension};
