//! One replica of one range: raft-rs behind a pure core.
//!
//! This crate has the Raft state machine of a replica, its lease, its waiting reads and proposals, its changes of
//! members, and the application of entries. It uses no network, threads or clocks: the time is an argument, and changes
//! of the log and of the data are returned as effects to the caller, which is called the *host*.
//!
//! The module `core` drives raft-rs. The other modules are independent of it: they contain data structures and pure
//! functions.
//!
//! Invariants on which the hosts rely:
//! - nothing steps the Raft core between `ready` and `persisted`;
//! - a new term or vote is synced before any message of the same Ready is sent;
//! - a ReadIndex context is never used twice;
//! - a lease that counts a follower is withdrawn before that follower's release is taken;
//! - a `ProposeReply` is called at most once, and with `Ok` only after its entry was applied here.

pub mod apply;
mod apply_queue;
pub mod command;
pub mod core;
pub mod error;
pub mod halt;
pub mod input;
pub mod lease;
pub mod log_sizer;
pub mod log_storage;
pub mod membership;
pub mod merge;
pub mod options;
pub mod proposals;
mod quorums;
pub mod read_index;
#[cfg(test)]
mod sim;
pub mod split;
pub mod support;
mod written_keys;

pub use self::apply_queue::ApplyBudget;
pub use self::core::{Effects, InvalidMessage, Persisted, Replica};
pub use self::error::{ProposeError, ReadError};
pub use self::halt::Halt;
pub use self::input::{Input, Notice};
pub use self::options::ReplicaOptions;
pub use self::written_keys::WrittenKeys;

/// The truncated position of the log of a new range. Because the log starts here, a replica that is added later always
/// receives a snapshot first, which contains the configuration.
pub const INITIAL_POSITION: rangedb_raft_log::LogPosition =
    rangedb_raft_log::LogPosition { index: 10, term: 1 };
