//! The client library for placement, used by storage nodes and gateways.
//!
//! [`PlacementClient`] finds placement's leader, and [`TimestampClient`] fetches timestamps in batches. Invariants:
//! every wait ends at the caller's deadline; a batch of timestamps serves only requests that arrived before its fetch
//! was sent; after the first contact the client ignores members of other clusters.

mod check_result;
mod checks;
mod client;
mod cluster_selection;
mod discovery;
mod error;
mod outage_log;
mod timestamps;

pub use client::{
    AdminRpc, Leader, MemberChannel, Members, PlacementClient, PlacementRpc, admin_client,
    is_misdirected, member_channel, placement_client,
};
pub use discovery::OtherServers;
pub use error::PlacementError;
pub use timestamps::{GuardedJobs, LocalOracle, TimestampClient};

/// The metadata key of an error from a member that is not the leader. Its value is the leader's address, or empty.
pub const LEADER_METADATA: &str = "rangedb-placement-leader";
