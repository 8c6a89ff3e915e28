//! Transactions, optimistic and pessimistic, and their retries after conflicts.

mod begin;
mod commit;
mod deleted_spans;
mod increments;
mod lock_wait;
mod locked_keys;
mod lost_attempts;
mod optimistic;
mod overlay;
mod pessimistic;
mod put_many;
mod saved;
mod scope;
mod self_conflicts;
mod start;
mod transact;
mod without_conflict;

pub use begin::{Isolation, TransactionOptions};
pub use optimistic::Transaction;
pub use pessimistic::PessimisticTransaction;
pub use saved::{SavedLocks, SavedTransaction};
pub use scope::TransactionScope;
