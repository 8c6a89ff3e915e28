//! Whole placement members in one process, with storage nodes that consist of their streams only.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod clocks;
mod etcd_stores;
mod failures;
mod indexes;
mod keyspaces;
mod nodes;
mod requests;
mod services;
mod support;
