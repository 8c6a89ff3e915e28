//! The write path: the stages from a latch to a proposal.
//!
//! Puts, deletions, increments, fences and steps of transactions all take this path, and supply only their evaluation.
//! Each stage is a type that can only be built from an earlier one. The numbers of invariants refer to
//! `docs/internals/architecture.md`.
//!
//! 1. [`Latched`]: the latch is held under one leadership. The store refuses the proposal under any other, so all
//!    stages belong to one term. The write is evaluated at this stage, because its keys cannot change.
//! 2. [`Timestamped`]: a timestamp was fetched under the latch, so it is above every version of the keys, and reads
//!    without a timestamp wait for the write (invariant 26). Then the write has passed the write guards (invariant 28)
//!    and the timestamp gate. A [`Group`] of writes shares the fetch.
//! 3. [`Proposal`], and `Proposed` once it is sent: it owns latch and timestamp until the outcome is settled at this
//!    leader, even if the caller is dropped, its deadline passes, or it is answered at the commit.

mod group;
mod latched;
pub mod metrics;
mod proposal;

pub(super) use group::{Group, GroupMember};
pub(super) use latched::{Evaluated, Latched, TIMESTAMP_ATTEMPTS_MAX, Timestamped};
pub(crate) use proposal::command;
pub(super) use proposal::{PROPOSAL_TIMED_OUT, Proposal};
