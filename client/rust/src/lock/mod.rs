//! Locks and elections.
//!
//! Owns: the protocol of `docs/develop/locks.md`, which the clients of all languages share. Must not know: gateways and
//! their failures. Invariant: the version of a guarded write lies between the token of its holder and that of the next
//! one, whatever the clocks and pauses of the clients are.

mod acquire;
mod claim;
mod election;
mod error;
mod held;
mod line;
mod validity;

pub use acquire::LockOptions;
pub use election::{Election, Leader, Leadership};
pub use error::LockError;
pub use held::Lock;
