//! Reads this member's clocks, and logs their problems.

use super::super::clock::{ClockReading, MemberClock};
use parking_lot::Mutex;
use rangedb_types::{MonotonicClock, MonotonicTime, PlacementId, Timestamp, WallClock};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// A member without peers logs a gap of this size between the last timestamp of a term and the first one of the next.
const GAP_LOGGED_MS: u64 = 10 * 60 * 1_000;
/// Timestamps that are further ahead of the clock are logged. A recovery alone puts them some seconds ahead.
pub(super) const AHEAD_LOGGED_MS: u64 = 60 * 1_000;
/// The last second with a four-digit year.
const DATE_SECONDS_MAX: u64 = 253_402_300_799;

rangedb_types::metrics! {
    static CLOCK_REJECTED: IntCounter("rangedb_placement_clock_rejected_total"),
        "Readings of the wall clock that were rejected: too far from the other members' clocks, or too far ahead.";
    static TIME_BEHIND: IntGauge("rangedb_placement_time_behind_seconds"),
        "How far the cluster's time is behind the clock of a sole voter that has jumped ahead; otherwise 0.";
}

pub(super) struct ClockMonitor {
    id: PlacementId,
    wall: Arc<dyn WallClock>,
    monotonic: Arc<dyn MonotonicClock>,
    state: Mutex<MonitorState>,
}

struct MonitorState {
    clock: MemberClock,
    /// The problems that were logged last.
    is_rejected: bool,
    is_ahead: bool,
}

impl ClockMonitor {
    pub(super) fn new(
        id: PlacementId,
        wall: Arc<dyn WallClock>,
        monotonic: Arc<dyn MonotonicClock>,
    ) -> Self {
        let clock = MemberClock::new(wall.now_ms(), monotonic.now());
        let state = Mutex::new(MonitorState { clock, is_rejected: false, is_ahead: false });
        Self { id, wall, monotonic, state }
    }

    pub(super) fn now(&self) -> ClockReading {
        let mut state = self.state.lock();
        let (wall_ms, at) = (self.wall.now_ms(), self.monotonic.now());
        self.check(&mut state, wall_ms, at)
    }

    /// Compares the wall clock with the present clocks of the other members that answered.
    pub(super) fn compare(&self, others_ms: &[u64]) {
        let mut state = self.state.lock();
        let (wall_ms, at) = (self.wall.now_ms(), self.monotonic.now());
        state.clock.compare(wall_ms, at, others_ms);
        self.check(&mut state, wall_ms, at);
    }

    fn check(&self, state: &mut MonitorState, wall_ms: u64, at: MonotonicTime) -> ClockReading {
        let before = state.clock;
        let time = state.clock.check(wall_ms, at);
        if time.rejected {
            CLOCK_REJECTED.inc();
        }
        let difference_seconds = seconds_ahead(wall_ms, time.reading.now_ms);
        TIME_BEHIND.set(if state.clock.has_peers() { 0 } else { difference_seconds });
        let is_pending = state.clock.has_pending_step();
        if (time.rejected, is_pending) == (state.is_rejected, before.has_pending_step()) {
            return time.reading;
        }
        state.is_rejected = time.rejected;
        let (member, clock, now) = (self.id, date(wall_ms), date(time.reading.now_ms));
        if !time.rejected {
            tracing::info!(%member, clock, "the clock of this placement member is accepted again");
        } else if is_pending {
            tracing::warn!(
                %member, clock, now, difference_seconds,
                "the clock of this placement member jumped ahead; timestamps follow it in a minute unless it is corrected"
            );
        } else if state.clock.has_peers() {
            tracing::error!(
                %member, clock, now, difference_seconds,
                "the clock of this placement member differs from the other members' clocks; timestamps follow theirs: correct this clock"
            );
        } else {
            tracing::error!(
                %member, clock, now, difference_seconds,
                "the clock of this placement member jumped ahead by more than a day; timestamps do not follow it: correct it, or restart the member if it is right"
            );
        }
        time.reading
    }

    /// Logs a large gap between the timestamps of two terms. Without other members to compare with, only such a gap
    /// shows that a clock is ahead.
    pub(super) fn check_gap(&self, last: Timestamp, now: ClockReading) {
        let last_ms = last.physical_ms();
        let gap_ms = now.now_ms.saturating_sub(last_ms);
        if last_ms > 0 && gap_ms > GAP_LOGGED_MS && !self.state.lock().clock.has_peers() {
            tracing::warn!(
                member = %self.id, clock = date(now.now_ms), last_timestamp = date(last_ms), gap_seconds = gap_ms / 1_000,
                "there is a gap in the timestamps; if placement was in use meanwhile, this member's clock is ahead: stop it and correct the clock"
            );
        }
    }

    /// Logs when the timestamps are ahead of the clock, and when the clock has caught up.
    pub(super) fn check_ahead(&self, first: Timestamp, now: ClockReading) {
        let ahead_ms = first.physical_ms().saturating_sub(now.now_ms);
        let mut state = self.state.lock();
        // Two thresholds, so that the log does not repeat itself.
        let is_ahead = if state.is_ahead { ahead_ms > 0 } else { ahead_ms > AHEAD_LOGGED_MS };
        if is_ahead == state.is_ahead {
            return;
        }
        state.is_ahead = is_ahead;
        if is_ahead {
            tracing::warn!(
                member = %self.id, clock = date(now.now_ms), timestamps = date(first.physical_ms()), ahead_seconds = ahead_ms / 1_000,
                "timestamps are ahead of the clock; they advance at half speed until the clock has caught up"
            );
        } else {
            tracing::info!(member = %self.id, "the clock has caught up with the timestamps");
        }
    }
}

fn date(ms: u64) -> String {
    let since = Duration::from_secs((ms / 1_000).min(DATE_SECONDS_MAX));
    humantime::format_rfc3339_seconds(UNIX_EPOCH + since).to_string()
}

/// Negative if the clock is behind.
fn seconds_ahead(clock_ms: u64, now_ms: u64) -> i64 {
    let seconds = i64::try_from(clock_ms.abs_diff(now_ms) / 1_000).unwrap_or(i64::MAX);
    if clock_ms < now_ms { -seconds } else { seconds }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_clock_has_a_date_and_a_difference() {
        assert_eq!(date(1_700_000_000_999), "2023-11-14T22:13:20Z");
        assert_eq!(date(u64::MAX), "9999-12-31T23:59:59Z");
        assert_eq!((seconds_ahead(9_000, 2_500), seconds_ahead(0, 86_400_000)), (6, -86_400));
    }
}
