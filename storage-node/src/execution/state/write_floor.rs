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
    /// A gate reports its range once, until it is found without writes in flight.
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

    /// A write reads it after it has reported its range.
    pub fn get(&self) -> Timestamp {
        Timestamp(self.floor.load(Ordering::SeqCst))
    }
}
