//! Locks and elections, by the protocol that the clients of all languages share (`docs/develop/locks.md`).
//!
//! Invariant: the version of a guarded write lies between the token of its holder and that of the next one, whatever
//! the clocks and pauses of the clients are.

mod acquire;
mod claim;
mod election;
mod error;
mod held;
mod line;
mod requests;
mod validity;

pub use acquire::LockOptions;
pub use election::{Election, Leader, Leadership};
pub use error::LockError;
pub use held::Lock;
