//! Keeps the requests in flight on one stream within the credit that its storage node grants. What exceeds the credit
//! waits in the gateway, where it can still be refused.

use rangedb_proto::internal::v1::DataResponses;
use rangedb_service::load_limit::{CREDIT_BYTES_MAX, REQUEST_OVERHEAD_BYTES};

/// This many requests may be in flight regardless of the credit, so that large requests overlap, and one that hangs
/// does not block the stream.
const REQUESTS_MIN: usize = 16;
/// When a node reports at least this memory pressure, requests of batch priority get no credit.
const PRESSURE_HIGH_PERCENT: u32 = 50;

/// The number and size of the unanswered requests that count against a node's credit.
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

/// The flow control window of one stream: the credit in bytes and the memory pressure that the node has last reported.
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

    /// True if the node's credit allows one more request, of any size, beside `all` those in flight.
    pub const fn has_place(&self, all: InFlight) -> bool {
        all.is_within(self.credit)
    }

    /// True if the separate credit for batch priority allows one more request. Such a request also needs
    /// [`Self::has_place`].
    pub const fn has_batch_place(&self, batch: InFlight) -> bool {
        let is_under_pressure = self.pressure_percent >= PRESSURE_HIGH_PERCENT;
        batch.is_within(if is_under_pressure { 0 } else { self.batch_credit })
    }
}
