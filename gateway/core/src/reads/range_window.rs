//! How many ranges a scan, count or query reads at the same time, and where it divides its span.

use crate::dispatch::Dispatcher;
use bytes::Bytes;
use rangedb_types::{Span, reaches};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The number of concurrent range reads that all windows of a gateway share. Each window gets at least one, even beyond
/// this total.
const ALL_RANGES_MAX: usize = 128;
const GROWTH: usize = 4;

/// The number of ranges that one read may request concurrently. A window starts at one range, because many reads end
/// there. The more windows a gateway has, the narrower each is.
pub struct RangeWindow {
    dispatcher: Arc<Dispatcher>,
    wanted: usize,
}

impl RangeWindow {
    pub const WIDTH_MAX: usize = 16;

    pub fn new(dispatcher: Arc<Dispatcher>) -> Self {
        dispatcher.open_queries.fetch_add(1, Ordering::Relaxed);
        Self { dispatcher, wanted: 1 }
    }

    /// How many ranges may be read concurrently now, including the first unfinished one.
    pub fn width(&self) -> usize {
        self.wanted.min(ALL_RANGES_MAX / self.count()).max(1)
    }

    /// The number of windows of this gateway.
    pub(super) fn count(&self) -> usize {
        self.dispatcher.open_queries.load(Ordering::Relaxed).max(1)
    }

    pub fn grow(&mut self) {
        self.resize(self.wanted * GROWTH);
    }

    pub fn resize(&mut self, width: usize) {
        self.wanted = width.min(Self::WIDTH_MAX);
    }
}

impl Drop for RangeWindow {
    fn drop(&mut self) {
        self.dispatcher.open_queries.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The bound at which a read of the keys from `start` to `end` leaves a range. `None`: the read ends in that range.
pub fn bound_after(range: &Span, start: &[u8], end: &[u8], reverse: bool) -> Option<Bytes> {
    if reverse {
        (range.start.as_slice() > start).then(|| Bytes::copy_from_slice(&range.start))
    } else {
        (!reaches(&range.end, end)).then(|| Bytes::copy_from_slice(&range.end))
    }
}
