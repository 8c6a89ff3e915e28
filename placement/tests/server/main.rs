//! Whole placement members in one process, with storage nodes that consist of their streams only.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(clippy::disallowed_methods, reason = "tests use the real machine")]

mod clocks;
mod etcd_stores;
mod failures;
mod keyspaces;
mod nodes;
mod requests;
mod services;
mod support;
