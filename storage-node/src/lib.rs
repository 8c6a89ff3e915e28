//! The storage node: executes reads, writes and transactions on the replicas that `rangedb-multiraft` hosts.

pub mod background;
pub mod execution;
pub mod keyspaces;
pub mod memory;
pub mod server;
pub mod service;
pub mod settings;
mod sync_mode;
#[cfg(test)]
mod testing;

pub use server::{
    OpenLog, Server, ShutdownError, StartError, start, start_at, start_with, start_within,
};
pub use settings::Settings;
pub use sync_mode::{SyncArgs, SyncMode};
