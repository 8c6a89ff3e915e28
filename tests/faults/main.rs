//! Clusters under faults: killed processes, power cuts, missing placement, nodes that fall behind. These tests run
//! a workload that records acknowledged writes, and check the cluster against the record. `diagnosis` and `monitoring`
//! test how faults are reported, `security` and `properties` how attacks and malformed input are refused.
//!
//! `RANGEDB_TEST_ROUNDS=20` runs the tests at full size; without it they fit continuous integration.

#![allow(clippy::disallowed_methods, reason = "tests use the real machine")]

mod broken_log;
mod catch_up;
mod clocks;
mod closed_target;
mod copied_folders;
mod damage;
mod damage_cluster;
mod damage_search;
mod damage_spans;
mod diagnosis;
mod disk_states;
mod encryption;
mod engines;
mod full_disk;
mod full_engine;
mod hostile;
mod indexes;
mod ingestion;
mod interval_sync;
mod isolated_leader;
mod kills;
mod large_answers;
mod locked_values;
mod long_count;
mod memory;
mod memory_bounds;
mod monitoring;
mod oracle_lease;
mod overload;
mod paused_reads;
mod placement;
mod power;
mod properties;
mod queues;
mod raw;
mod recover;
mod recover_pieces;
mod recover_placement;
mod second_cluster;
mod security;
mod server;
mod slow_disk;
mod slow_syncs;
mod stale_names;
mod stalls;
mod starved;
mod stopping;
mod unreachable;
mod upgrade;
