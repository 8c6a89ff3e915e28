//! The rules of key spaces (`docs/develop/caching.md`): default times to live, byte limits, and which key spaces are
//! caches.
//!
//! New data passes [`KeyspaceTable::admit`], which returns at once while the cluster has no rules. Placement divides
//! each limit among the nodes; `space::caches` measures the key spaces and evicts keys.

mod admission;
mod allowance;
mod known_rules;
pub mod metrics;
mod recency;
mod table;
mod write_pacer;

pub use admission::{KeyspaceAdmission, NewData};
pub use allowance::{LedRange, RangeSizes};
pub use known_rules::KnownRules;
pub use recency::{Recency, SLOTS_TOTAL_MAX};
pub use table::{
    Eviction, Keyspace, KeyspaceReservation, KeyspaceRule, KeyspaceTable, KeyspaceUsage,
};
