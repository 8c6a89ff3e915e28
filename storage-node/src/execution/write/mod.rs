//! Evaluates writes outside of transactions for the [`crate::execution::write_path`]: conditions, request ids, fences.
//!
//! * **Latches.** First attempts of unconditional puts and deletes share the latch: they read nothing, and each has its
//!   own timestamp, so their order in the log does not matter. A request that reads the present state (a retry, a
//!   condition, a transaction, a commit status) holds the latch exclusively and finds all earlier writes settled.
//!   So does a copy of a write that has a shared latch. The puts of the etcd API share theirs in a `chain`.
//! * **Plain writes** are first attempts that read nothing from the engine: they have no condition, or one that holds
//!   for the value in the version cache. Those of one message share a timestamp, and those of one range a proposal.
//! * **Preconditions.** A write is looked up by its request id, unless memory shows that no attempt was proposed.
//!   Then fences and the condition are checked. A result that leads to a proposal may come from an unconfirmed state,
//!   because consensus checks it. Every answer without a proposal needs a confirmed leader, as a read does.
//! * **Fences.** Before a retry is answered that its condition does not hold, the request is fenced off, because an
//!   earlier attempt may still arrive. The timestamp is fetched after the preconditions, so that a fence that was
//!   removed as expired is not missed: the attempt that it was for is refused by its age.

mod batch;
mod chain;
mod increment;
mod request;
mod writer;

pub use batch::{Batch, WriteRequest, WriteResult};
pub use increment::{Increment, IncrementResult, Incremented, Incrementer};
pub use request::{CommitStatusQuery, Write, WriteIdentity, WriteOperation, WritePolicy};
pub use writer::Writer;

#[cfg(test)]
mod tests;
