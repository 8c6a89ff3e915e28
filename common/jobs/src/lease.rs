//! The lease by which one gateway at a time executes a backup job or a link.
//!
//! Invariants: a lease passes to another gateway only after it has expired; reports are accepted only from its holder,
//! and only in order.

use rangedb_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a claim or a report keeps other gateways from taking the lease, in the oracle's time.
pub const LEASE: Duration = Duration::from_secs(5);

/// The right of one gateway to execute a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// A random number that the gateway chose for its claim.
    pub holder: u64,
    pub gateway: String,
    /// No other claim succeeds before the oracle has passed this timestamp.
    pub expires: Timestamp,
    /// The number of the last accepted report.
    pub sequence: u64,
}

impl Lease {
    /// Passes the lease to `holder` if it has expired. A repeated call changes nothing.
    pub(crate) fn acquire(&mut self, holder: u64, gateway: &str, now: Timestamp) {
        if self.holder != holder && self.expires < now {
            *self = Self {
                holder,
                gateway: gateway.to_owned(),
                expires: later(now, LEASE),
                sequence: 0,
            };
        }
    }

    /// Extends the lease for a report of its holder. False for a late or repeated report, which must be ignored.
    pub(crate) fn renew(&mut self, sequence: u64, now: Timestamp) -> bool {
        let is_new = sequence > self.sequence;
        if is_new {
            (self.sequence, self.expires) = (sequence, self.expires.max(later(now, LEASE)));
        }
        is_new
    }
}

pub(crate) fn later(now: Timestamp, time: Duration) -> Timestamp {
    let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Timestamp::new(now.physical_ms().saturating_add(millis), 0)
}
