//! Holds back the snapshot of a large range, so that placement can cut the range into pieces first. See
//! docs/internals/ranges.md.
//!
//! Invariant: while a follower needs a snapshot, and neither the leader nor the range's version changes, the hold ends
//! within [`HOLD_MAX`].

use parking_lot::Mutex;
use rangedb_types::MonotonicTime;
use std::time::Duration;

/// The default of the cluster's setting `range_piece_size`.
pub const PIECE_BYTES: u64 = 256 << 20;
/// Time for a report, an election in placement, a lost command, and the search for the keys.
const HOLD_MAX: Duration = Duration::from_secs(15);

/// True for a range that moves in pieces. A range of unknown size does not count.
pub(crate) fn is_large(size_bytes: Option<u64>, piece_bytes: u64) -> bool {
    size_bytes.is_some_and(|bytes| bytes > piece_bytes.saturating_add(piece_bytes / 2))
}

/// Whether the followers of one leader need a snapshot, and until when it is held back.
#[derive(Default)]
pub struct SnapshotHold(Mutex<HoldState>);

#[derive(Default)]
struct HoldState {
    /// When a follower last needed a snapshot.
    needed_at: Option<MonotonicTime>,
    /// The `epoch.version` of the held range, and the end of the hold.
    held: Option<(u64, MonotonicTime)>,
}

impl SnapshotHold {
    /// Ends the present hold, because the range cannot be cut.
    pub fn release(&self) {
        if let Some((_, until)) = &mut self.0.lock().held {
            *until = MonotonicTime::default();
        }
    }

    pub(crate) fn record_need(&self, now: MonotonicTime) {
        self.0.lock().needed_at = Some(now);
    }

    /// Begins the hold, unless this version of the range has had one. Returns true if it has begun.
    pub(crate) fn begin(&self, version: u64, now: MonotonicTime) -> bool {
        let mut state = self.0.lock();
        let is_new = state.held.is_none_or(|(held, _)| held < version);
        if is_new {
            state.held = Some((version, now + HOLD_MAX));
        }
        is_new
    }

    /// True if this version of the range was held back for long enough, and is sent whole.
    pub(crate) fn has_ended(&self, version: u64, now: MonotonicTime) -> bool {
        self.0.lock().held.is_some_and(|(held, until)| held == version && now >= until)
    }

    /// True if a follower has needed a snapshot within `period`. Otherwise the next need begins a new hold.
    pub(crate) fn review(&self, period: Duration, now: MonotonicTime) -> bool {
        let mut state = self.0.lock();
        let is_needed = state.needed_at.is_some_and(|at| now.since(at) <= period);
        if !is_needed {
            *state = HoldState::default();
        }
        is_needed
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = HoldState::default();
    }
}
