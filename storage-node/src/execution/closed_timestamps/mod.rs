//! Closes timestamps of the ranges that this node leads: see `docs/internals/closed-timestamps.md`.

mod lists;
pub mod metrics;
mod previous_release;
mod sender;

pub use previous_release::receive;
pub use sender::ClosedTimestampSender;
