//! Multi-version concurrency control on top of an engine: how keys, versions, deletions, intents and the state of
//! ranges are encoded, and how they are read at a timestamp. `docs/internals/storage-format.md` specifies the format
//! byte by byte. The only I/O is through a [`rangedb_engine::Snapshot`], and the size estimates of [`slices`].
//!
//! Invariants: writes are computed as [`Mutation`]s, which the caller applies identically on every replica; a read at a
//! timestamp returns the same result as long as no write at or below that timestamp is added; bytes that cannot be
//! decoded are an error, never a missing key.

mod budget;
pub mod checksum;
mod codec;
mod condition;
pub mod counter;
mod dead_runs;
pub mod erasure;
mod error;
pub mod expiry;
pub mod fence;
pub mod gc;
pub mod history;
mod intent;
pub mod key;
pub mod live_size;
mod lock_family;
mod read;
pub mod record;
mod remainder;
mod scan;
pub mod slices;
pub mod state;
mod tombstone;
mod tree;
pub mod txn;
mod work;
mod write;

pub use budget::{BudgetShare, NodeBudget};
pub use checksum::{RangeChecksum, checksum, slice_checksum};
pub use condition::{
    Condition, ConditionError, DeleteRangeProgress, ExpectedWrite, check_condition, current_value,
    find_delete_range, find_request, is_other_write,
};
pub use dead_runs::{DEAD_RUN_KEYS_MIN, DeadRunPool, DeadRuns, EntryRunMemory, EntryRuns};
pub use error::MvccError;
pub use fence::FenceSet;
pub use key::{FamilySpan, SpanBounds, bounds};
pub use read::{
    ReadContext, Value, get, get_and_cache, get_cached, get_cached_version, get_unchanged,
    multi_get,
};
pub use remainder::Remainder;
pub use scan::{Entry, Page, ScanOptions, check_no_intents, keys_of_visible_intents, scan};
pub use state::replicated_spans;
pub use tombstone::{TombstoneSet, tombstone_span, tombstones_for_split};
pub use work::{PAGE_WORK_BYTES_MAX, PageWork};
pub use write::{Mutation, SHORT_VALUE_BYTES_MAX, delete, delete_range, expire, expiry, put};

/// The result of every fallible call of this crate.
pub type Result<T, E = MvccError> = std::result::Result<T, E>;
