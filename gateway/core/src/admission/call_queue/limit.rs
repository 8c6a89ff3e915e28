//! How many calls may run at a time. There is no limit until over three quarters of the answers are late. Only a queue
//! that nearly all calls pass has that effect; a hot key or one slow range does not.
//!
//! An answer is late if it takes much longer than with few running calls, so a long link or a slow disk is no overload.

use std::time::Duration;

/// The lowest limit while no calls are refused. Clients that wait for their answers gain from full batches.
pub(super) const RUNNING_MIN: usize = 256;
/// The lowest limit under overload. Hundreds of concurrent transactions mostly wait for each other's keys.
const OVERLOADED_RUNNING_MIN: usize = 32;
/// No faster answer is late. This outlasts the pauses of a processor quota.
const TARGET_MIN: Duration = Duration::from_millis(200);
/// The limit falls from half of this score on.
const LATE_SCORE_MAX: u32 = 32;
/// Calls that stay late for this many answers at [`RUNNING_MIN`], without piling up, have become slow by themselves.
const HELD_ANSWERS_MAX: usize = 4 * RUNNING_MIN;

#[derive(Default)]
pub(super) struct RunningLimit {
    /// The limit in quarters of a call.
    quarters: Option<usize>,
    /// A late answer adds one, and another subtracts three.
    late_score: u32,
    held_answers: usize,
    /// The moving averages of all latencies, and of those with few running calls. The second never exceeds the first.
    mean: Duration,
    unloaded: Duration,
}

const fn floor(is_overloaded: bool) -> usize {
    if is_overloaded { OVERLOADED_RUNNING_MIN } else { RUNNING_MIN }
}

fn smoothed(mean: Duration, latency: Duration) -> Duration {
    if mean.is_zero() { latency } else { (mean * 15 + latency) / 16 }
}

impl RunningLimit {
    pub(super) fn get(&self, is_overloaded: bool) -> usize {
        self.quarters.map_or(usize::MAX, |it| (it / 4).max(floor(is_overloaded)))
    }

    /// The latency above which an answer is late. Under overload, `unloaded` contains the queue that other gateways
    /// cause, and with a wide margin they would raise each other's targets without end.
    pub(super) fn target(&self, is_overloaded: bool) -> Duration {
        TARGET_MIN.max(if is_overloaded { self.unloaded * 5 / 4 } else { self.unloaded * 2 })
    }

    pub(super) const fn lift(&mut self) {
        self.quarters = None;
    }

    /// Records the answer to a call that began as one of `running` calls.
    pub(super) fn record(&mut self, latency: Duration, running: usize, is_overloaded: bool) {
        self.mean = smoothed(self.mean, latency);
        let is_held = !is_overloaded && running >= RUNNING_MIN && self.get(false) == RUNNING_MIN;
        self.held_answers = if is_held { self.held_answers + 1 } else { 0 };
        let is_unloaded = running <= OVERLOADED_RUNNING_MIN || self.held_answers > HELD_ANSWERS_MAX;
        if is_unloaded || self.unloaded.is_zero() {
            self.unloaded = smoothed(self.unloaded, latency);
        }
        self.unloaded = self.unloaded.min(self.mean);
        let target = self.target(is_overloaded);
        let score =
            if latency > target { self.late_score + 1 } else { self.late_score.saturating_sub(3) };
        self.late_score = score.min(LATE_SCORE_MAX);
        // While all running calls are answered once, the limit halves, doubles, or near the target grows by a quarter.
        if self.late_score > LATE_SCORE_MAX / 2 {
            let quarters = self.quarters.unwrap_or(usize::MAX).min(4 * running);
            // An answer says nothing about a limit that has halved since its call began.
            let step = if quarters > 2 * running { 2 } else { 0 };
            self.quarters = Some((quarters - step).max(4 * floor(is_overloaded)));
        } else if let Some(quarters) = &mut self.quarters {
            *quarters += if self.mean * 2 < self.unloaded + target { 4 } else { 1 };
        }
    }
}
