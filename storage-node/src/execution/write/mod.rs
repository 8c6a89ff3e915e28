//! Writes on the leader: latch, check, fetch a timestamp, propose, answer.
//!
//! Owns: the order of these operations, request ids and fences. Must not know: the wire, Raft. A plain first attempt
//! reads nothing from the engine: it has no condition, or one that holds for the value in the version cache. All plain
//! first attempts of one message share a timestamp, and those of one range a proposal.
//!
//! The operations of a write, and the reasons for their order:
//!
//! 1. **Target.** Epoch, bounds and leadership are checked when the request arrives. The proposal names that
//!    leadership, and the store refuses it under any other. So everything in between belongs to one term.
//! 2. **Latch.** Writes of overlapping keys are executed one after the other, until the outcome of each is settled.
//!    First attempts of unconditional puts and deletes share the latch: they read nothing, and each has its own
//!    timestamp, so their order in the log does not matter. A request that reads the present state (a retry, a
//!    condition, a transaction, a commit status) holds the latch exclusively and finds all earlier writes settled.
//! 3. **Preconditions.** A retry, and a first attempt that may arrive after its retry, is looked up by its request id.
//!    Then fences and the condition are checked. Under the latch none of this changes any more. A result that leads to
//!    a proposal may come from an unconfirmed state, because consensus checks it. Every answer without a proposal needs
//!    a confirmed leader, as a read does. Before a retry is answered that its condition does not hold, the request is
//!    fenced off, because an earlier attempt may still arrive.
//! 4. **Timestamp.** It is fetched after the latch is granted, so that it is above every version of the key. It is
//!    fetched after the preconditions, so that a fence that was removed as expired is not missed: the attempt that it
//!    was for is refused by its age.
//! 5. **Timestamp gate.** The timestamp must be above every served read, and is in flight from then on (see
//!    [`crate::execution::state::TimestampGate`]). [`crate::execution::state::WriteGuards`] are checked at this point.
//! 6. **Proposal.** The latch and the timestamp belong to the proposal, not to the request. If the caller is dropped,
//!    or its deadline passes (the answer is then that the outcome is unknown), they are held until the outcome is
//!    settled at this leader.

mod batch;
pub(crate) mod command;
mod increment;
pub mod metrics;
mod proposal;
mod request;
mod writer;

pub(super) use batch::PROPOSAL_TIMED_OUT;
pub use batch::{Batch, WriteRequest, WriteResult};
pub use increment::{Increment, IncrementResult, Incremented, Incrementer};
pub use request::{CommitStatusQuery, Write, WriteIdentity, WriteOperation};
pub use writer::Writer;
pub(super) use writer::{NO_TIMESTAMP_ABOVE_READS, TIMESTAMP_ATTEMPTS_MAX};

#[cfg(test)]
mod tests;
