//! Closes timestamps of the ranges that this node leads: see `docs/closed-timestamps.md`.
//!
//! Owns: when timestamps are closed, how the leadership is confirmed for that, and the messages to other nodes. Must
//! not know: reads.

mod lists;
pub mod metrics;
mod previous_release;
mod sender;

pub use previous_release::receive;
pub use sender::ClosedTimestampSender;
