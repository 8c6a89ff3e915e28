//! Admission control: which requests are sent to storage nodes now, which wait, and which are refused.
//!
//! Invariants: requests of the system are never limited; a node that is not overloaded gets every request at once.

mod bulk_pacer;
mod call_places;
mod call_queue;
pub mod deadline;
mod fair_queue;
mod priority;
mod window;

pub(crate) use bulk_pacer::BulkPacer;
pub use call_places::{CallPlace, CallPlaces};
pub use call_queue::{CallQueue, CountedCall, OpenCalls};
pub use fair_queue::CallerId;
pub(crate) use fair_queue::FairQueue;
pub use priority::{Priority, Requester};
pub use window::{InFlight, Window};

/// This many concurrent calls are no overload, however slow they are: they may be of clients that wait for answers.
pub(crate) const CALLS_MIN: usize = 512;
/// A request costs one unit for each operation, and one for this many bytes.
const UNIT_BYTES: usize = 4 << 10;
/// A write costs this many times the units of a read of the same size.
const WRITE_FACTOR: usize = 3;

/// The cost of a request, in the units of rate limits.
pub fn request_units(operations: usize, bytes: usize, is_write: bool) -> u32 {
    let units = operations.saturating_add(bytes / UNIT_BYTES);
    let units = if is_write { units.saturating_mul(WRITE_FACTOR) } else { units };
    u32::try_from(units).unwrap_or(u32::MAX)
}
