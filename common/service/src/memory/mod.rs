//! Memory limits.
//!
//! Owns: the limit of the process (`memory_limit`, or a share of what the machine or its container has), budgets of
//! bytes that requests reserve from, and the resident size of the process. Must not know: what the memory is used for.
//! Invariant: dropping a reservation returns it to its budget, whatever the outcome of the request.

mod budget;
mod limit;
mod usage;

pub use budget::{ByteBudget, Reservation};
pub use limit::{MemoryLimit, TooSmall, available};
pub use usage::MemoryUsage;
