//! The control plane: a quorum that stores the cluster's metadata, allocates ids and timestamps, and decides where
//! replicas are placed.
//!
//! `consensus` replicates the state machine in `state`, and `tso` allocates timestamps. `leader` and `view` exist while
//! this member leads. `range_jobs` turns requests of administrators into steps, `operator` turns these and the plans of
//! `rangedb-planner` into commands, and `server` holds the gRPC services. Must not know: how nodes execute commands, or
//! the contents of ranges.

mod api;
pub mod consensus;
mod leader;
mod metrics;
pub mod oracle;
pub mod process;
pub mod settings;
pub mod state;

pub use consensus::engine::Engine;
pub use process::{Server, ShutdownError, StartError, start, start_at, start_with, start_within};
pub use settings::{Deployment, Settings};
