//! Coordinates transactions (`docs/internals/transactions.md`).
//!
//! Invariants: a transaction that may be committed is never reported as failed, and its primary is resolved before its
//! other keys; no result depends on state that is kept between calls.

mod abandoned;
mod attempt;
mod batch;
mod batch_size;
mod commit;
mod commit_window;
mod condensed_spans;
mod conditional;
mod decided_intents;
mod delete_range;
mod deleted_spans;
mod digest;
mod intent_conflict;
mod locking;
mod loser;
#[cfg(test)]
mod model;
mod outcome;
mod pessimistic;
mod range_batches;
mod read_set;
mod reservation;
mod restarts;
mod retry_token;
mod runs;
mod status_check;
mod steps;
mod token;
mod write;
mod write_guards;

pub use abandoned::resolve_abandoned;
pub use attempt::{CommitInput, commit_transaction};
pub use batch::{Batches, write_all};
pub use commit::{ASYNC_KEYS_MAX, CommitPlan, StepContent, StepHooks, commit};
pub use conditional::{Branch, Conditional, ConditionalResult, Predicate};
pub use delete_range::delete_range;
pub use deleted_spans::DeletedSpans;
pub use digest::digest;
pub use intent_conflict::intent_resolver;
pub use loser::Loser;
pub use outcome::{decide_outcome, roll_back};
pub use pessimistic::{acquire, renew, roll_back_pessimistic};
pub use range_batches::Keyed;
pub use read_set::ReadSet;
pub use reservation::{
    MayWrite, ReservationGuard, ReservationPlan, SpanReservation, begin_attempt,
};
pub use restarts::{Setback, restart_after_conflicts};
pub use retry_token::{LostAttempts, RetryToken};
pub use runs::{RUN_BYTES_MAX, RUN_KEYS_MAX, RunOptions, write_runs};
pub use token::{Isolation, PessimisticState, Token, TokenSigner, sign_token_again};
pub use write::{Write, WriteOp};
pub use write_guards::{await_earlier_writes, await_guards, final_version};
