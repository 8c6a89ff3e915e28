//! Request execution on the leader's node: how a data request becomes a proposal or an answer.
//!
//! Owns: the order in which a request is checked, latched, evaluated, timestamped and proposed, and the in-memory
//! state of each range that this takes. Must not know: the wire, Raft, what a record means (`rangedb_mvcc`).
//!
//! The layers, each of which uses only those above it:
//!
//! * `error`, `replica`, `timestamps`: the errors of a request, and the traits behind which replicas and the
//!   timestamp oracle stand;
//! * [`latch`] and [`state`]: what orders the requests of one range;
//! * `target`: the check that every request passes first;
//! * [`read`], [`write`], [`txn`]: the requests themselves.

pub mod closed_timestamps;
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

pub use error::{IncrementRefusal, RequestError};
pub use replica::{LocalReplica, LocalReplicas};
pub use state::{ExecutionState, ExecutionStates};
pub use target::{Target, not_leader, propose_error, resolve_target};
pub use timestamps::TimestampSource;
