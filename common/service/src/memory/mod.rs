//! The memory limit of the process (`memory_limit`, or a share of what the machine or its container has), its resident
//! size, and the budgets of bytes that requests reserve from.
//!
//! Invariant: dropping a reservation returns it to its budget, whatever the outcome of the request.

mod budget;
mod limit;
mod usage;

pub use budget::{ByteBudget, Reservation};
pub use limit::{MemoryLimit, TooSmall, available, bounded};
pub use usage::MemoryUsage;
