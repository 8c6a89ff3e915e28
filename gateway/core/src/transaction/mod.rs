//! Coordinates transactions (`docs/internals/transactions.md`).
//!
//! Invariants: a transaction that may be committed is never reported as failed, and its primary is resolved before its
//! other keys; no result depends on state that is kept between calls.

mod abandoned;
mod batch;
mod batch_size;
mod commit;
mod commit_window;
mod condensed_spans;
mod conditional;
mod contender;
mod decided_intents;
mod delete_range;
mod digest;
mod intent_conflict;
mod locking;
#[cfg(test)]
mod model;
mod outcome;
mod pessimistic;
mod range_batches;
mod read_set;
mod reservation;
mod restarts;
mod runs;
mod status_check;
mod steps;
mod token;
mod write;
mod write_guards;

pub use abandoned::resolve_abandoned;
pub use batch::{Batches, write_all};
pub use commit::{
    ASYNC_KEYS_MAX, CommitInput, StepContent, StepHooks, commit, commit_aligned,
    commit_at_snapshot, commit_urgent,
};
pub use conditional::{Branch, Conditional, ConditionalResult, Predicate};
pub use contender::{Contender, Loser};
pub use delete_range::delete_range;
pub use digest::digest;
pub use intent_conflict::intent_resolver;
pub use outcome::{confirm_refusal, decide_outcome, resolve_failed_commit, roll_back};
pub use pessimistic::{
    acquire, commit_pessimistic, renew, resolve_failed_pessimistic_commit, roll_back_pessimistic,
};
pub use range_batches::Keyed;
pub use read_set::ReadSet;
pub use reservation::{
    MayWrite, ReservationGuard, ReservationPlan, SpanReservation, begin_attempt,
};
pub use restarts::Restarts;
pub use runs::{RUN_BYTES_MAX, RUN_KEYS_MAX, RunOptions, write_runs};
pub use token::{Isolation, PessimisticState, Token, TokenSigner, sign_token_again};
pub use write::{Write, WriteOp};
pub use write_guards::{await_earlier_writes, await_guards, final_version};
