//! The runtime that all RangeDB processes share: settings, logs, metrics and health over HTTP, call limits, the lock
//! and identity of a data folder, and shutdown. The gRPC part is a crate of its own.
//!
//! Invariant: every start-up error is one line that says what to do next.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

pub mod advice;
mod allocator;
pub mod atomic_file;
pub mod budget;
pub mod calls;
pub mod cli_common;
pub mod data_dir;
pub mod disk;
pub mod encryption;
pub mod http;
pub mod inspection;
pub mod load_limit;
pub mod logging;
pub mod memory;
pub mod net;
pub mod open_files;
pub mod panics;
pub mod process;
pub mod process_metrics;
pub mod recent_log;
pub mod redaction;
mod request_counts;
pub mod security;
pub mod server;
pub mod settings;
pub mod shutdown;
mod stderr;
mod text;
pub mod traces;

pub use budget::Budget;
pub use cli_common::CommonArgs;
pub use data_dir::DataDir;
pub use http::{Health, Readiness};
pub use logging::{LogFormat, LoggingGuard};
pub use memory::{ByteBudget, MemoryLimit, MemoryUsage};
pub use rangedb_grpc as grpc;
pub use security::SecurityArgs;
pub use settings::{Bytes, Period};
pub use text::chain as error_chain;
