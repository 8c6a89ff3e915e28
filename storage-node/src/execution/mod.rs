//! Request execution on the leader's node: how a data request becomes a proposal or an answer.
//!
//! The layers, each of which uses only those above it:
//!
//! * `error`, `replica`, `timestamps`: the errors of a request, and the traits behind which replicas and the
//!   timestamp oracle stand;
//! * [`latch`] and [`state`]: what orders the requests of one range;
//! * [`keyspaces`]: default times to live and byte limits, which new data must pass;
//! * `target`: the check that every request passes first;
//! * [`write_path`]: the stages of every write, from its latch to its proposal;
//! * [`read`], [`write`], [`txn`]: the requests themselves;
//! * [`closed_timestamps`], [`deadlock`], [`indexes`]: the tasks that follower reads, transactions and queries rely on.

pub mod backlog;
pub mod closed_timestamps;
pub(crate) mod concurrent;
pub mod deadlock;
mod error;
pub mod indexes;
pub mod keyspaces;
pub mod latch;
pub mod read;
mod replica;
pub mod state;
mod target;
mod timestamps;
pub mod txn;
pub mod write;
pub mod write_path;

pub use error::{IncrementRefusal, RequestError};
pub use replica::{LocalReplica, LocalReplicas, walk_pause};
pub use state::{ExecutionState, ExecutionStates};
pub use target::{Target, not_leader, propose_error, resolve_target};
pub use timestamps::TimestampSource;
