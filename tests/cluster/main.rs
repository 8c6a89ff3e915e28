//! Whole clusters: they form, serve, grow, restart, and refuse wrong input and settings. Each larger feature has a
//! folder; `queries` and `replication` are in Python, and have scripts of their own.

#![allow(clippy::disallowed_methods, reason = "tests use the real machine")]

mod allocations;
mod ambiguous_calls;
mod backup;
mod bench;
mod bulk_work;
mod cli_habits;
mod cli_live_data;
mod cli_scripts;
mod copies;
mod description;
mod elastic;
mod etcd;
mod forged_messages;
mod formation;
mod gigabytes;
mod growth;
mod host_names;
mod http_clients;
mod idempotence;
mod import_export;
mod import_headers;
mod increments;
mod input;
mod limits;
mod live_data;
mod live_data_examples;
mod operations;
mod query_execution;
mod refusals;
mod rest;
mod rest_live_data;
mod reused_address;
mod rust_client;
mod rust_client_edges;
mod rust_client_traps;
mod scenarios;
mod settings;
mod sharing;
mod shell;
mod transactions;
mod watch;
