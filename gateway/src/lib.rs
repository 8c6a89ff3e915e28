//! The gateway: the stateless front of RangeDB.
//!
//! Invariants: a gateway holds no durable state, so any of them may stop at any time; a write that may have been applied
//! is never reported as unavailable.
//!
//! * `process` starts and stops everything, and reports readiness;
//! * `api` translates public messages, and serves them over gRPC, REST and the console;
//! * `auth` recognises callers, and checks what they may do;
//! * `query` asks the ranges for the pages of a query, and merges them.
//!
//! Other crates have the data path (`gateway/core`), backups and links (`gateway/jobs`), and etcd's API (`gateway/etcd`).

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

mod api;
mod auth;
mod metrics;
mod process;
mod program;
mod query;
mod settings;

pub use api::grpc::SEEN_VERSION_METADATA;
#[doc(hidden)]
pub use api::rest::parse_rest_input;
pub use api::rest::starting_routes;
pub use process::{Server, ShutdownError, StartError, start, start_at, start_within};
pub use program::run_program;
#[doc(hidden)]
pub use rangedb_gateway_core::transaction::sign_token_again;
pub use settings::{EtcdArgs, InvalidSetting, Settings};
