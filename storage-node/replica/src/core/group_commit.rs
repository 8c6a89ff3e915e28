//! Group commit on the leader: writes wait for the previous entry, so that they share the next one.
//!
//! An entry costs messages and a sync on several nodes, however few writes it has. So writes are not proposed while the
//! previous entry is uncommitted. If several writers are active, they wait as long again as that entry took: in this
//! time the writers that it has answered send their next writes. A single writer never waits.
//!
//! Invariant: no write waits longer than [`crate::ReplicaOptions::batch_delay`], or once the entry is full.

use rangedb_types::MonotonicTime;
use std::time::Duration;

/// With this many proposals in and behind an entry, more are expected. A single client makes two at a time: the end of
/// one transaction overlaps the beginning of the next.
const CONCURRENT_PROPOSALS_MIN: usize = 3;
/// Beyond either size, a larger entry saves little. Removals are not counted: most accompany the commit of an intent.
const FULL_PUTS: usize = 128;
pub(super) const FULL_BYTES: usize = 256 << 10;

/// The entry that was proposed last, until it is committed.
#[derive(Clone, Copy)]
struct Uncommitted {
    index: u64,
    proposed_at: MonotonicTime,
    proposals: usize,
}

/// The writes that wait for the next entry of one leadership.
#[derive(Default)]
pub(super) struct GroupCommit {
    uncommitted: Option<Uncommitted>,
    /// Writes wait until then.
    closed_until: MonotonicTime,
    proposals: usize,
    puts: usize,
    bytes: usize,
}

impl GroupCommit {
    pub fn add(&mut self, puts: usize, bytes: usize) {
        self.proposals += 1;
        self.puts += puts;
        self.bytes += bytes;
    }

    /// True if the waiting writes are to be proposed now.
    pub fn is_due(&mut self, committed: u64, now: MonotonicTime) -> bool {
        if let Some(entry) = self.uncommitted.take_if(|entry| entry.index <= committed) {
            let is_concurrent = entry.proposals + self.proposals >= CONCURRENT_PROPOSALS_MIN;
            let pause = if is_concurrent { now.since(entry.proposed_at) } else { Duration::ZERO };
            self.closed_until = self.closed_until.min(now + pause);
        }
        now >= self.closed_until || self.puts >= FULL_PUTS || self.bytes >= FULL_BYTES
    }

    /// Records that the waiting writes were taken, and that the log now ends at `index`.
    pub fn record_proposed(&mut self, index: u64, now: MonotonicTime, delay_max: Duration) {
        let uncommitted = Some(Uncommitted { index, proposed_at: now, proposals: self.proposals });
        *self = Self { uncommitted, closed_until: now + delay_max, ..Self::default() };
    }

    /// When the waiting writes are due at the latest; `None` if there are none.
    pub fn deadline(&self) -> Option<MonotonicTime> {
        (self.proposals > 0).then_some(self.closed_until)
    }
}
