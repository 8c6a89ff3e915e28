//! Allocates the timestamps of one leadership term. Pure: the clock is an argument.
//!
//! After a crash the next term must begin at the end of the window. If that were ahead of the clock, the time would leap,
//! and values would expire early. So the window leads by no more than a failover takes, and a successor waits out the rest.

use super::clock::{ClockReading, ms};
pub use crate::state::WINDOW_MS;
use crate::state::{StoredWindow, WindowEnd};
use rangedb_types::timestamp::{ALIGNMENT, LOGICAL_BITS};
use rangedb_types::{MonotonicTime, Timestamp, planted};
use std::time::Duration;

/// Maximum number of timestamps in one batch.
pub const BATCH_MAX: u32 = 1 << 20;
/// How far large batches may take the timestamps ahead of the oracle's time. Locks and values expire that much early.
const LEAD_MS_MAX: u64 = 50;
/// An oracle that is ahead of the clock advances by one millisecond in this many. That is slow enough for the clock to
/// catch up, and fast enough for everything that expires by the oracle's time, such as the locks of a client that
/// failed.
const SLOWDOWN: u64 = 2;

/// How far a window is ahead of the oracle's time if extensions take no time: the voters' lease, and the successor's wait.
const WINDOW_LEAD_MS_MIN: u64 = 1_200;
/// How far a window is ahead at most, however slow extensions are.
const WINDOW_LEAD_MS_MAX: u64 = 30_000;
/// The lead changes in steps of this size, so that it is rarely stored anew.
const WINDOW_LEAD_STEP_MS: u64 = 100;
/// A window is extended when this much of its lead has passed.
const EXTENSION_INTERVAL_MS: u64 = 500;

/// An extension of the committed window, at least up to `until`, which the quorum has to commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowExtension {
    pub until: Timestamp,
    /// How far `until` is ahead of the oracle's time.
    pub lead_ms: u64,
}

/// The oracle of one leader in one term.
///
/// Invariants: all timestamps that any term has handed out are below `next`. This term hands out timestamps only in a
/// window whose end it has raised. The time always advances and never goes back: it is the clock's, or advances slowly
/// from `last_clock` while the clock is behind.
#[derive(Clone, Copy, Debug)]
pub struct Oracle {
    next: Timestamp,
    /// The end of the timestamps that this oracle may hand out: `stored_end`, or at most `next`.
    window_end: Timestamp,
    /// The end of the committed window, as far as this oracle knows.
    stored_end: Timestamp,
    /// The lead of the next window. It lasts until the extension after it is committed.
    lead_ms: u64,
    /// Until then a predecessor that has crashed might not have reached the end of its window.
    begins: MonotonicTime,
    /// The last reading at which the clock was not behind, or the beginning of the term.
    last_clock: ClockReading,
}

impl Oracle {
    /// Begins a term. `window` was read after leadership was confirmed in this term.
    pub fn new_term(window: StoredWindow, now: ClockReading) -> Self {
        let StoredWindow { until, lead_ms, unused_from } = window;
        let window_end = unused_from.unwrap_or(until);
        let next = window_end.max(start_of(now.now_ms));
        // Whatever lies beyond the lead is a difference of clocks, which may be too long to wait for.
        let wait_ms_max = if unused_from.is_some() { 0 } else { lead_ms.unwrap_or(WINDOW_MS) };
        let wait_ms = next.physical_ms().saturating_sub(now.now_ms).min(wait_ms_max);
        let begins = now.at + Duration::from_millis(wait_ms.min(WINDOW_LEAD_MS_MAX));
        let last_clock = ClockReading { now_ms: next.physical_ms(), at: begins };
        let lead_ms = in_steps(lead_ms.unwrap_or(0)).max(WINDOW_LEAD_MS_MIN);
        Self { next, window_end, stored_end: until, lead_ms, begins, last_clock }
    }

    /// How long this term must still wait before its first timestamp.
    pub fn wait_left(&self, now: ClockReading) -> Duration {
        self.begins.since(now.at)
    }

    /// Allocates `count` consecutive timestamps, and returns the first. `None` if they do not fit in the window.
    pub fn allocate(&mut self, count: u32, now: ClockReading) -> Option<Timestamp> {
        let count = u64::from(count.clamp(1, BATCH_MAX));
        if planted!("oracle-follows-clock-back") && now.now_ms < self.last_clock.now_ms {
            (self.next, self.last_clock) = (start_of(now.now_ms), now);
        }
        let time_ms = self.time_ms(now);
        if time_ms == now.now_ms {
            self.last_clock = now;
        }
        let first = self.next.max(start_of(time_ms));
        let end = Timestamp(first.0.saturating_add(count));
        if end > self.window_end {
            return None;
        }
        self.next = end;
        Some(first)
    }

    /// True if a batch must wait, because aligned timestamps are requested faster than the time provides them. Small
    /// batches never wait.
    pub fn must_wait(&self, count: u32, now: ClockReading) -> bool {
        let end = Timestamp(self.next.0.saturating_add(count.into()));
        u64::from(count) >= ALIGNMENT
            && end.physical_ms() > self.time_ms(now).saturating_add(LEAD_MS_MAX)
    }

    /// Skips all timestamps up to this one. The time advances from there as after a term that began ahead of the clock.
    pub fn skip_to(&mut self, timestamp: Timestamp, now: ClockReading) {
        if timestamp >= self.next {
            self.next = timestamp.next().max(start_of(now.now_ms));
            self.last_clock = ClockReading { now_ms: self.next.physical_ms(), at: now.at };
        }
    }

    /// Records that the quorum has committed, in this term, a window up to `until`, and how long that took.
    pub fn window_committed(&mut self, until: Timestamp, took: Duration) {
        if until > self.stored_end {
            (self.window_end, self.stored_end) = (until, until);
        }
        // One fast extension only halves what the slow ones have added.
        let added_ms = ms(took).saturating_mul(2).max((self.lead_ms - WINDOW_LEAD_MS_MIN) / 2);
        self.lead_ms = in_steps(added_ms) + WINDOW_LEAD_MS_MIN;
    }

    /// The window to request, if that is due.
    pub fn due_extension(&self, now: ClockReading) -> Option<WindowExtension> {
        let reached_ms = self.next.physical_ms().max(self.time_ms(now));
        let time_ms = reached_ms.saturating_sub(ms(self.wait_left(now)));
        // The state machine derives the start of the history from the first window.
        let is_first = self.stored_end.is_zero();
        let lead_ms = if is_first { WINDOW_MS } else { self.lead_ms.min(WINDOW_LEAD_MS_MAX) };
        let left_ms = self.window_end.physical_ms().saturating_sub(time_ms);
        (left_ms + EXTENSION_INTERVAL_MS < lead_ms).then(|| {
            let until = start_of(time_ms + 1 + lead_ms).max(self.stored_end.next());
            WindowExtension { until, lead_ms: until.physical_ms().saturating_sub(time_ms) }
        })
    }

    /// Gives up the rest of the window, if there is one. Further timestamps need an extension, which voids the result.
    pub fn end(&mut self, now: ClockReading) -> Option<WindowEnd> {
        let unused_from = self.next.max(start_of(self.time_ms(now)));
        if unused_from >= self.window_end || !self.wait_left(now).is_zero() {
            return None;
        }
        (self.next, self.window_end) = (unused_from, unused_from);
        Some(WindowEnd { until: self.stored_end, unused_from })
    }

    /// The clock's time, or the oracle's own time if that is ahead.
    fn time_ms(&self, now: ClockReading) -> u64 {
        let passed_ms = ms(now.at.since(self.last_clock.at));
        now.now_ms.max(self.last_clock.now_ms.saturating_add(passed_ms / SLOWDOWN))
    }
}

/// The first timestamp of a millisecond.
fn start_of(now_ms: u64) -> Timestamp {
    const LATEST_MS: u64 = u64::MAX >> LOGICAL_BITS;
    Timestamp(now_ms.min(LATEST_MS) << LOGICAL_BITS)
}

fn in_steps(lead_ms: u64) -> u64 {
    lead_ms.min(WINDOW_LEAD_MS_MAX) / WINDOW_LEAD_STEP_MS * WINDOW_LEAD_STEP_MS
}

#[cfg(test)]
mod tests;
