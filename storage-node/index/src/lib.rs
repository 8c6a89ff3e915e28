//! The secondary indexes of one storage node: their entries, their builds, and the choice of one for a query. See
//! docs/internals/indexes.md.
//!
//! A *build* is one index for one span of keys. Invariant: in every snapshot of the engine that has the record of a
//! build, every put version in its span has an entry. There may be more entries, so an entry is only a hint, and the
//! reader of a candidate evaluates the whole filter.
//!
//! The *index by version* serves the histories of key spaces that keep theirs for long. It is built like the others, has no
//! fields, and has entries for deletions too.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

mod build;
mod builder;
mod by_version;
mod current_keys;
mod engine;
mod entries;
mod index_order;
mod indexes;
mod intervals;
mod outdated;
mod planner;
mod review;
mod table;
#[cfg(test)]
mod tests;
mod walk;

pub use build::Index;
pub use builder::{Builder, Step};
pub use engine::IndexedEngine;
pub use index_order::IndexOrder;
pub use indexes::Indexes;
pub use outdated::PageSource;
pub use planner::Plan;
pub use rangedb_mvcc::state::IndexDefinition;
pub use review::IndexProgress;
pub use walk::{Walk, WalkEntries, WalkProgress};
