//! Admission control: which requests are sent to storage nodes now, which wait, and which are refused.
//!
//! Owns: priorities, the limits of requests in flight, and the rate limits of users. Must not know: queues and
//! connections (`nodes` applies the limits to them), and what is requested. Invariants: requests of the system are
//! never limited; a node that is not overloaded gets every request at once.

mod call_places;
mod priority;
mod window;

pub use call_places::{CallPlace, CallPlaces};
pub use priority::{Origin, Priority};
pub use rangedb_gateway::auth::rate_limit::{RateLimiter, request_units};
pub use window::{Window, WindowClass};

#[cfg(test)]
mod tests;
