//! Watches on clusters of separate processes: nothing is lost, doubled or out of order, whatever happens to processes,
//! ranges and other clients. Also the other readers of old versions, where a history ends.
//!
//! `RANGEDB_TEST_SECONDS` sets the length of the test with faults, `RANGEDB_TEST_ROUNDS` the number of watches or ranges
//! of the others.

#![allow(clippy::disallowed_methods, reason = "tests use the real machine")]

mod commands;
mod cut_off;
mod faults;
mod gateway;
mod idle;
mod latency;
mod many;
mod neighbours;
mod positions;
mod reads;
mod recorder;
mod slow;
mod stale_reads;
mod streams;
mod writers;
