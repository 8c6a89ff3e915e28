//! Transactions, optimistic and pessimistic.
//!
//! Owns: buffered writes, what was read, commits, and running a transaction again after a conflict. Must not know: which
//! gateway serves a call.

mod begin;
mod commit;
mod increments;
mod lost_attempts;
mod optimistic;
mod overlay;
mod pessimistic;
mod put_many;
mod saved;
mod scope;
mod transact;
mod without_conflict;

pub use begin::{Isolation, TransactionOptions};
pub use optimistic::Transaction;
pub use pessimistic::PessimisticTransaction;
pub use saved::{SavedLocks, SavedTransaction};
pub use scope::TransactionScope;
