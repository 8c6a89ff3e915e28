//! How many calls may run at a time. There is no limit until over three quarters of the answers are late. Only a queue
//! that nearly all calls pass has that effect; a hot key or one slow range does not.
//!
//! An answer is late if it takes twice as long as with few running calls, so a long link or a slow disk is no overload.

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
    /// The moving average of the latencies, and its lowest value since few calls were running.
    mean: Duration,
    unloaded: Duration,
}

const fn floor(is_overloaded: bool) -> usize {
    if is_overloaded { OVERLOADED_RUNNING_MIN } else { RUNNING_MIN }
}

impl RunningLimit {
    pub(super) fn get(&self, is_overloaded: bool) -> usize {
        self.quarters.map_or(usize::MAX, |it| (it / 4).max(floor(is_overloaded)))
    }

    /// The latency above which an answer is late.
    pub(super) fn target(&self) -> Duration {
        TARGET_MIN.max(2 * self.unloaded)
    }

    pub(super) const fn lift(&mut self) {
        self.quarters = None;
    }

    /// Records the answer to a call that began as one of `running` calls.
    pub(super) fn record(&mut self, latency: Duration, running: usize, is_overloaded: bool) {
        self.mean = if self.mean.is_zero() { latency } else { (15 * self.mean + latency) / 16 };
        let is_held = !is_overloaded && running >= RUNNING_MIN && self.get(false) == RUNNING_MIN;
        self.held_answers = if is_held { self.held_answers + 1 } else { 0 };
        let is_unloaded = running <= OVERLOADED_RUNNING_MIN || self.held_answers > HELD_ANSWERS_MAX;
        if is_unloaded || self.unloaded.is_zero() || self.mean < self.unloaded {
            self.unloaded = self.mean;
        }
        let target = self.target();
        let score =
            if latency > target { self.late_score + 1 } else { self.late_score.saturating_sub(3) };
        self.late_score = score.min(LATE_SCORE_MAX);
        // While all running calls are answered once, the limit halves, doubles, or near the target grows by a quarter.
        if self.late_score > LATE_SCORE_MAX / 2 {
            let quarters = self.quarters.unwrap_or(usize::MAX).min(4 * running);
            self.quarters = Some(quarters.saturating_sub(2).max(4 * floor(is_overloaded)));
        } else if let Some(quarters) = &mut self.quarters {
            *quarters += if 3 * self.mean < 2 * target { 4 } else { 1 };
        }
    }
}
