//! The disk state of a process (`docs/internals/disk-states.md`), and its reserve file.

mod guard;
mod reserve;

pub use guard::{DiskGuard, SharedDiskState};
pub use rangedb_host::disk_space as space;
pub use reserve::Reserve;

use std::io;
use std::time::Duration;

/// Interval between two checks of the free space.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The interval once space is low: only a small part of the remaining space may be written between two checks.
const CHECK_INTERVAL_LOW: Duration = Duration::from_millis(50);

/// True if the error means that the disk or the quota is exhausted.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
