//! The placement quorum: one replicated state machine over openraft.
//!
//! It stores log, vote and state, forms the quorum, holds elections, changes members and confirms leadership.
//! Invariants: everything that was answered is on disk on a majority. A member acts only for the cluster, and with the
//! data folder, that it joined with. It leads only after an election.
//!
//! `docs/internals/placement.md` lists the faults of openraft 0.9 that this module guards against, with their tests.

mod appends;
mod callers;
mod confirm;
mod contacts;
mod core;
mod election;
pub(crate) mod engine;
mod error;
mod first_level;
mod folder_check;
mod formation;
mod handle;
mod handover;
mod identity;
mod leadership;
mod lease;
mod lease_length;
mod log_store;
mod member_clocks;
mod members;
mod metadata_sync;
mod metrics;
mod network;
mod newest_vote;
mod pre_vote;
mod propose;
mod quorum_health;
pub(crate) mod recovery;
mod releases;
mod runtime;
mod service;
mod slow_disks;
mod starvation;
mod state_machine;
mod store;
mod tuning;
mod types;
mod vote_check;
mod watchdog;
mod write_times;

#[cfg(test)]
pub(crate) mod tests;

pub use self::error::{Failure, LeadershipError, MembershipError, ProposeError, StartError};
pub use self::handle::{Consensus, Options};
pub use self::leadership::{Leadership, Term};
pub use self::members::{MemberRole, QuorumMember};
pub use self::releases::{MemberLevels, Release};
pub use self::service::Service;
pub use self::store::{Change, DATABASE_DIR, Database, DatabaseError, Row, StoreError, Table};
pub(crate) use self::store::{StoreOptions, WRITE_BUFFER_BYTES};
pub use self::tuning::{MEMBERS_MAX, Tuning};
pub use self::types::{Member, TypeConfig};
