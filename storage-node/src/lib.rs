//! The storage node: executes reads, writes and transactions on the replicas that `rangedb-multiraft` hosts.
//!
//! Each module uses only those below it:
//!
//! * `process`: start, readiness and stop; `process/background.rs` starts the background tasks;
//! * [`api`]: the gRPC services;
//! * [`control`]: reports to placement, and its commands;
//! * `health`: background checks of the node;
//! * `space`: measuring and freeing disk space;
//! * [`execution`]: reads, writes and steps of transactions.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

pub mod api;
pub mod control;
pub mod execution;
mod health;
mod process;
mod program;
pub mod settings;
mod space;
mod sync_mode;
#[cfg(test)]
mod testing;

pub use process::{
    OpenLog, Server, ShutdownError, StartError, start, start_at, start_with, start_within,
};
pub use program::run_program;
pub use settings::Settings;
pub use sync_mode::{SyncArgs, SyncMode};
