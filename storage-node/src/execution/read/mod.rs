//! Reads: of the latest state, under the leader's lease or after a ReadIndex round, and at a timestamp.
//!
//! Invariants:
//!
//! * A snapshot is used only if this replica was the leader after the snapshot was taken (the lease is checked again)
//!   or after the request arrived (ReadIndex), and if the bounds were still those of the request.
//! * What was read under the lease is answered only with a `confirmation`, which needs no clock.
//! * Before a read at T is served, the range is closed at T: no write gets a timestamp at or below T any more, and
//!   those in flight that have keys of the read have ended. So every page at T shows the same state.
//! * A read of the latest state waits for the writes that hold latches on its keys when it begins.
//! * The range metadata (fences, range tombstones, safe point) used with a snapshot belongs to that snapshot.
//! * The async runtime is never blocked.

mod cached;
mod close_ranges;
mod confirmation;
mod history;
mod intent_wait;
mod latest;
pub mod metrics;
mod pool;
mod query;
mod reader;
mod slices;
mod source;
mod values;
mod view;

pub use confirmation::{confirm_lease, needs_confirmation};
pub use history::{HistoryOptions, HistoryResult, LogCursor};
pub use pool::ReadPool;
pub use query::{KEY_INDEX, QueryOptions, QueryPage, QueryRead};
pub use reader::{Get, LocalRead, ReadAt, Reader, Scan, ScanResult};
pub use source::ReadSource;
pub use values::GetResult;
pub use view::RangeSnapshot;
