//! Executes the steps of transactions on the leader: latch, evaluate, fetch a timestamp, propose, answer.
//!
//! Owns: the order of these operations. Must not know: the wire, Raft, what a step does to records
//! (`rangedb_mvcc::txn`), which steps make a transaction. The order and its reasons are those of writes (see
//! [`crate::execution::write`]), with two differences: one latch covers all keys of a step, and a step that finds
//! itself already applied proposes nothing.
//!
//! Invariant: every answer that needs no proposal, result or error, comes from a state that is confirmed to be the
//! latest (`evaluate::StepDecision`). A proposal that is applied confirms the state from which it was made.

mod evaluate;
mod executor;
mod from_memory;
mod guards;
mod proposal;
#[cfg(feature = "fault-injection")]
pub mod standalone;
mod status_checks;
mod step;

pub use executor::{TransactionExecutor, WaitForEdges};
pub use step::{ReadSet, StepResult, TransactionStep, span_of_keys};

#[cfg(test)]
mod tests;
