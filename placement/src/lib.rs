//! The control plane: a quorum that stores the cluster's metadata, allocates ids and timestamps, and decides where
//! replicas are placed.
//!
//! | module | what it does |
//! |---|---|
//! | `process` | start, wiring, readiness and stop; recovery of a data folder |
//! | `api` | the gRPC services, and the feeds of gateways |
//! | `leader` | what runs only on the leader: the view of nodes and ranges, plans of `rangedb-planner`, commands |
//! | `oracle` | timestamps |
//! | `consensus` | replicates `state` with openraft, and stores it |
//! | `state` | the metadata, and the meaning of every command |

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

mod api;
pub mod consensus;
mod leader;
mod metrics;
pub mod oracle;
pub mod process;
mod program;
pub mod settings;
pub mod state;

pub use consensus::engine::Engine;
pub use process::{Server, ShutdownError, StartError, start, start_at, start_within};
pub use program::run_program;
pub use settings::{Deployment, Settings};
