//! Lets only one process act for a data folder and all its copies. Storage nodes and placement members share it;
//! `docs/internals/copied-folders.md` describes the protocol and its limits.
//!
//! Every start of a folder is an incarnation, whose counter grows while it runs. Peers remember the newest incarnation
//! and counter that they have seen. A folder that lacks them has forgotten votes and log entries, so its process ends.
//!
//! They are stored in the file `INCARNATIONS`, and exchanged by the `Incarnations` service.
//!
//! Invariants:
//! * An incarnation and each value of its counter are durable in their folder before any peer learns of them. So no
//!   crash makes a folder look outdated.
//! * Peers remember an incarnation only after all of them that answer have accepted its claim. So a process that is
//!   refused at its start leaves no trace.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

mod callers;
mod calls;
mod check;
mod counters;
mod file;
mod incarnation;
mod refusal;
mod rounds;
mod seen;
mod service;
#[cfg(test)]
mod tests;

pub use callers::{Callers, listen_for_callers, listen_for_former_cluster};
pub use calls::outdated_since_ms;
pub use check::{FolderCheck, FolderCheckOptions};
pub use file::OVERRIDE_FILE;
pub use refusal::Refusal;
pub use rounds::Peers;
pub use service::Service;
