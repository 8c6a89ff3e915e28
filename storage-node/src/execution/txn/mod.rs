//! Evaluates the steps of transactions for the [`crate::execution::write_path`]. One latch covers all keys of a step, and
//! a step that finds itself already applied proposes nothing. What a step does to records is in `rangedb_mvcc::txn`.
//!
//! Invariant: every answer that needs no proposal, result or error, comes from a state that is confirmed to be the
//! latest (`evaluate::StepDecision`). A proposal that is applied confirms the state from which it was made.

mod evaluate;
mod executor;
mod from_memory;
mod guards;
mod precedence;
mod resolutions;
mod span_conflicts;
#[cfg(feature = "fault-injection")]
pub mod standalone;
mod status_checks;
mod step;

pub use executor::TransactionExecutor;
pub use step::{ReadSet, StepResult, TransactionStep, mark_latch, span_of_keys};

#[cfg(test)]
mod tests;
