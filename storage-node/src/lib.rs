//! The storage node: executes reads, writes and transactions on the replicas that `rangedb-multiraft` hosts.

pub mod api;
pub mod background;
pub mod control;
pub mod execution;
pub mod health;
pub mod memory;
pub mod process;
pub mod settings;
pub mod space;
mod sync_mode;
#[cfg(test)]
mod testing;

pub use process::{
    OpenLog, Server, ShutdownError, StartError, start, start_at, start_with, start_within,
};
pub use settings::Settings;
pub use sync_mode::{SyncArgs, SyncMode};
