//! Closes timestamps of the ranges that this node leads: see `docs/internals/closed-timestamps.md`.

mod lists;
pub mod metrics;
mod sender;

pub use sender::ClosedTimestampSender;
