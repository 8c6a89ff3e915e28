//! Multi-Raft: runs the replicas of many ranges, each of which is a Raft group, on one data engine. Contains the
//! threads that drive the replicas, their messages and snapshots, merges of ranges, and the removal of replicas that
//! are no longer members.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

pub mod merge;
pub mod removals;
pub mod service;
#[cfg(test)]
mod sim;
pub mod snapshot;
pub mod store;
pub mod transport;
