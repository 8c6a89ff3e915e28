//! Key spaces: default times to live, byte limits, and caches (`docs/caching.md`).
//!
//! Owns: the rules, what this node may add under them, eviction, and the disk space of caches. Must not know: how a
//! limit is divided among the nodes (placement does), the wire format of requests.
//!
//! Requests meet this module at two calls, which return at once while the cluster has no rules:
//! [`KeyspaceTable::admit`] for new data, and [`CacheReads`] for gets.
//!
//! | module | what |
//! |---|---|
//! | `table`, `known_rules` | the rules, in memory and on disk |
//! | `admission`, `allowance`, `write_pacer` | whether new data is accepted |
//! | `manager`, `live_sizes` | measure the keys and present values of each range |
//! | `evictor`, `sampler` | remove keys; choose them |
//! | `reads`, `recency` | which keys are read |
//! | `collector`, `cache_space` | garbage collection and compactions of caches |

mod admission;
mod allowance;
mod known_rules;
mod metrics;
mod recency;
mod table;
mod write_pacer;

pub use crate::api::cache_reads::CacheReads;
pub use crate::space::caches::KeyspaceManager;
pub use crate::space::gc::caches::CacheCollector;
pub use admission::{KeyspaceAdmission, NewData};
pub use allowance::{LedRange, RangeSizes};
pub use known_rules::KnownRules;
pub use recency::{Recency, SLOTS_TOTAL_MAX};
pub use table::{
    Eviction, Keyspace, KeyspaceReservation, KeyspaceRule, KeyspaceTable, KeyspaceUsage,
};
