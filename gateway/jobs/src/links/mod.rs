//! Replication between clusters (`docs/operate/replication.md`). `export` is what a source sends, `link` how a target
//! applies it, and `status` what administrators see of both.
//!
//! Invariant: every write of a link replaces its position in the same transaction, so a gateway that has lost a link
//! cannot change its keys.

mod checksum;
mod chunk;
mod commands;
mod commit;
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
pub use export::{ExportCall, ExportCaller};
pub(crate) use link::execute_links;
pub use registry::Replication;
