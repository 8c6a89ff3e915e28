//! Replication between clusters (`docs/replication.md`).
//!
//! Owns: the requests of administrators, what a source sends (`export`), and how a target applies it (`link`). Must not
//! know: how nodes keep a standby read-only, how two-way writes are compared. Invariant: every write of a link replaces
//! its position in the same transaction, so a gateway that has lost a link cannot change its keys.

mod checksum;
mod commands;
mod create;
mod error;
mod export;
mod keys;
mod link;
mod position;
mod registry;
mod remote;
mod status;
mod verify;

pub use error::{LinkError, LostHistory};
pub use export::ExportCall;
pub use link::execute_links;
pub use registry::Replication;
