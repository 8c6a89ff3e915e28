//! Limits the memory that a server uses for its calls: for requests from the first byte until they are processed, and
//! for responses until they are sent.
//!
//! Each call reserves from one budget that all calls share.
//!
//! Invariants:
//! * Memory for a message above [`CALL_BYTES`] is reserved before the message is received or sent.
//! * A call that cannot reserve its memory is refused before it has any effect.
//! * A call whose reservations exceed the budget together is told that it is too large, not that it may retry.
//! * Large calls cannot use the budget of small ones.
//! * A client that stops sending or receiving is cancelled, and so is one that sends too slowly while other calls wait
//!   for memory.

mod account;
mod gzip;
mod layer;
mod memory;
mod metrics;
mod request_body;
mod response_body;

pub use account::CallAccount;
pub use layer::{ADMINISTRATION, CallLimits, LimitedCall, Protocol, limit};
pub use memory::{
    CallMemory, CallMemoryExhausted, CallReservation, GrowthTurn, RESERVATION_TIMEOUT,
    SMALL_BYTES_MAX,
};
pub use request_body::RequestReservation;
pub use response_body::ResponseReservation;

/// Memory that every call may use without a further reservation: its task, buffers, a small request and a small
/// response.
pub const CALL_BYTES: u64 = 16 << 10;
/// Interval between two checks whether a client has stalled.
const STALL_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(200);

#[cfg(test)]
mod tests;
