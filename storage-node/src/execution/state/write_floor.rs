//! The timestamp that is closed for writes in all ranges of this node, and the ranges in which writes have begun: see
//! `docs/internals/closed-timestamps.md`.
//!
//! Invariant: a write whose timestamp is at or below the floor has reported its range before the floor was raised.

use parking_lot::Mutex;
use rangedb_types::{RangeId, Timestamp};
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Default)]
pub struct WriteFloor {
    floor: AtomicU64,
    /// The ranges in which writes have begun. A timestamp gate reports its range once, and again only after it was
    /// found without writes in flight.
    written: Mutex<Vec<RangeId>>,
}

impl WriteFloor {
    /// Refuses writes at or below `version` from now on. Returns the ranges that were reported since the last call.
    pub fn raise(&self, version: Timestamp) -> Vec<RangeId> {
        self.floor.fetch_max(version.0, Ordering::SeqCst);
        std::mem::take(&mut self.written.lock())
    }

    pub(super) fn report(&self, range_id: RangeId) {
        self.written.lock().push(range_id);
    }

    /// The current floor. A write must report its range first, so that either the write sees a raised floor, or
    /// [`Self::raise`] sees the report.
    pub fn get(&self) -> Timestamp {
        Timestamp(self.floor.load(Ordering::SeqCst))
    }
}
