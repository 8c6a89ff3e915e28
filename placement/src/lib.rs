//! The control plane: a quorum that stores the cluster's metadata, allocates ids and timestamps, and decides where
//! replicas are placed.
//!
//! `consensus` replicates the state machine in `state`, and `tso` allocates timestamps. `leader` and `view` exist while
//! this member leads. `range_jobs` turns requests of administrators into steps, `operator` turns these and the plans of
//! `rangedb-planner` into commands, and `server` holds the gRPC services. Must not know: how nodes execute commands, or
//! the contents of ranges.

mod auth;
pub mod consensus;
mod disk;
mod engine;
mod inspection;
mod leader;
mod lost_members;
pub mod lost_servers;
mod metrics;
pub mod old_format;
mod operator;
mod process;
mod range_jobs;
mod readiness;
pub mod recovery;
mod server;
pub mod settings;
pub mod state;
pub mod tso;
mod view;

pub use engine::Engine;
pub use process::{Server, ShutdownError, StartError, start, start_at, start_with, start_within};
pub use settings::{Deployment, Settings};
