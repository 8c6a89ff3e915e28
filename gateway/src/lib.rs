//! The gateway: the stateless front of RangeDB.
//!
//! Owns: the public interface, the route cache, retries within the caller's deadline, and the coordination of
//! transactions. Must not know: Raft, storage formats, how placement decides. Invariants: a gateway holds no durable
//! state, so any of them may stop at any time; a write that may have been applied is never reported as unavailable.
//!
//! The layers, from the client to the storage nodes. Each uses only those below it:
//! * `server` starts and stops everything, and reports readiness;
//! * `api` translates public messages, and serves them over gRPC and HTTP;
//! * `etcd` gives the calls of etcd's API their reads, commits and watches;
//! * `console` has the pages for browsers, and surveys the cluster for them; `inspection` asks single processes;
//! * `replication` executes links from other clusters, and serves their exports;
//! * `backup` executes backups, restores and rewinds;
//! * `stores` creates and removes the stores of the etcd API;
//! * `auth` recognises callers, and checks what they may do;
//! * `watch` follows the changes of keys for all clients that watch them;
//! * `transaction` coordinates transactions;
//! * `operations` divides operations that concern several ranges;
//! * `dispatch` executes one operation on one range, with retries;
//! * `routing` finds the range and its leader, `nodes` sends requests to storage nodes;
//! * `admission` determines how many requests a storage node or a user may have.

mod api;
mod auth;
mod process;
pub mod query;
mod settings;

pub use api::grpc::SEEN_VERSION_METADATA;
#[doc(hidden)]
pub use api::rest::parse_rest_input;
pub use api::rest::starting_routes;
pub use process::{Server, ShutdownError, StartError, start, start_at, start_within};
#[doc(hidden)]
pub use rangedb_gateway_core::transaction::sign_token_again;
pub use settings::{EtcdArgs, InvalidSetting, Settings};
