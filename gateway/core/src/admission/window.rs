//! Keeps the requests in flight on one stream within the credit that its storage node grants. What exceeds the credit
//! waits in the gateway, where it can still be refused.

use rangedb_proto::internal::v1::DataResponses;
use rangedb_service::load_limit::{CREDIT_BYTES_MAX, REQUEST_OVERHEAD_BYTES};
use std::time::Duration;

/// So many requests need no credit, so that large ones overlap, and one that hangs does not stop the stream.
const REQUESTS_MIN: usize = 16;
/// From this pressure on, batch requests have no credit.
const PRESSURE_HIGH_PERCENT: u32 = 50;
/// Requests wait for a place in the window for about this time at most.
const WAIT_MAX: Duration = Duration::from_millis(100);
/// Each caller may have this many requests waiting, however many callers there are.
const WAITING_MIN: usize = 32;

/// Requests that use credit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InFlight {
    pub requests: usize,
    bytes: usize,
}

impl InFlight {
    pub const fn add(&mut self, bytes: usize) {
        self.requests += 1;
        self.bytes += bytes + REQUEST_OVERHEAD_BYTES;
    }

    pub const fn remove(&mut self, bytes: usize) {
        self.requests -= 1;
        self.bytes -= bytes + REQUEST_OVERHEAD_BYTES;
    }

    const fn is_within(self, credit: usize) -> bool {
        self.requests < REQUESTS_MIN || self.bytes < credit
    }
}

/// What the node has last reported.
#[derive(Debug)]
pub struct Window {
    credit: usize,
    batch_credit: usize,
    pressure_percent: u32,
}

impl Default for Window {
    fn default() -> Self {
        Self { credit: CREDIT_BYTES_MAX, batch_credit: CREDIT_BYTES_MAX, pressure_percent: 0 }
    }
}

impl Window {
    pub fn record_message(&mut self, message: &DataResponses) {
        let credit = |bytes| match usize::try_from(bytes) {
            Ok(bytes @ 1..CREDIT_BYTES_MAX) => bytes,
            _ => CREDIT_BYTES_MAX,
        };
        self.credit = credit(message.credit_bytes);
        self.batch_credit = credit(message.batch_credit_bytes);
        self.pressure_percent = message.pressure_percent.unwrap_or(self.pressure_percent);
    }

    /// The number of small requests that the credit allows.
    pub const fn limit(&self) -> usize {
        self.credit / REQUEST_OVERHEAD_BYTES
    }

    /// True if one more request of any size may be sent.
    pub const fn has_place(&self, all: InFlight) -> bool {
        all.is_within(self.credit)
    }

    /// True if it may also be a batch request.
    pub const fn has_batch_place(&self, batch: InFlight) -> bool {
        let is_under_pressure = self.pressure_percent >= PRESSURE_HIGH_PERCENT;
        batch.is_within(if is_under_pressure { 0 } else { self.batch_credit })
    }

    /// True if a request would wait too long. `waiting` requests of its caller are before it, the first of them since
    /// `wait`. Half a window, which the waiting callers share, takes about half the accepted delay.
    pub fn refuses(
        &self,
        waiting: usize,
        callers: usize,
        wait: Duration,
        time_left: Duration,
    ) -> bool {
        let share = (self.limit() / 2 / callers.max(1)).max(WAITING_MIN);
        waiting >= share || wait >= WAIT_MAX.min(time_left)
    }
}
