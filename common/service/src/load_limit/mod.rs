//! Finds how much work a server may have in progress without a standing queue.
//!
//! The delay is the shortest latency of two intervals, less the mean one without a queue. Only a queue that all work
//! passes delays even the fastest request (CoDel, Nichols and Jacobson, 2012): a lock, one slow range or a distant
//! quorum does not. The limit falls while the delay exceeds a target, as in TCP Vegas (Brakmo and Peterson, 1995).
//!
//! Invariant: without a delay, the limit grows until it holds nothing back.

use std::time::Duration;
use tokio::time::Instant;

/// What a request to a storage node counts besides its encoded size.
pub const REQUEST_OVERHEAD_BYTES: usize = 4 << 10;
/// The credit of a stream to a storage node without a delay. The node stops reading long before.
pub const CREDIT_BYTES_MAX: usize = 256 << 20;

/// An interval ends as soon as its answers allow a conclusion, within these bounds.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Above this latency without a queue, the target grows in proportion: a request to a distant quorum may just miss a
/// round trip of others.
const DISTANT: Duration = Duration::from_millis(100);
const ANSWERS_MIN: u32 = 8;
/// Fewer slow requests at a time are no queue: they take long by themselves.
const QUEUE_LENGTH_MIN: u32 = 16;

/// The constants of a [`LoadLimit`]. Work is counted in any one unit, such as calls or bytes.
#[derive(Clone, Copy, Debug)]
pub struct LoadBounds {
    /// So much work is never held back.
    pub min: usize,
    pub max: usize,
    /// The accepted delay.
    pub target: Duration,
    /// A latency without a queue counts as this at most. Otherwise the limit would follow the delay of a slow server.
    pub unloaded_max: Duration,
}

/// The limit for work whose latencies can be compared with each other.
#[derive(Debug)]
pub struct LoadLimit {
    bounds: LoadBounds,
    value: usize,
    /// The latency without a queue. It is a mean, so that rare fast answers do not make the usual ones look late.
    unloaded: Duration,
    /// The last interval had too much delay. A single one follows each election or pause.
    was_late: bool,
    interval: Observations,
}

/// What happened in one interval.
#[derive(Debug)]
struct Observations {
    /// In the future while answers do not show the effect of a lower limit yet.
    began: Instant,
    /// The most work in progress.
    load: usize,
    answers: u32,
    shortest: Duration,
    sum: Duration,
}

impl Observations {
    const fn new(began: Instant) -> Self {
        Self { began, load: 0, answers: 0, shortest: Duration::MAX, sum: Duration::ZERO }
    }
}

impl LoadLimit {
    pub const fn new(bounds: LoadBounds, now: Instant) -> Self {
        let interval = Observations::new(now);
        Self { bounds, value: bounds.max, unloaded: bounds.unloaded_max, was_late: false, interval }
    }

    /// Records answers that had this latency.
    pub fn record_answers(&mut self, count: u32, latency: Duration, now: Instant) {
        if count > 0 && now >= self.interval.began {
            self.interval.answers = self.interval.answers.saturating_add(count);
            self.interval.shortest = self.interval.shortest.min(latency);
            self.interval.sum += latency * count;
        }
    }

    /// Records the work in progress, and returns its limit.
    pub fn update(&mut self, load: usize, now: Instant) -> usize {
        self.interval.load = self.interval.load.max(load);
        let length = now.saturating_duration_since(self.interval.began);
        if length >= INTERVAL_MIN && self.is_conclusive(length) {
            let pause = self.adjust();
            self.interval = Observations::new(now + pause);
        } else if length >= INTERVAL_MAX {
            // Requests that wait for something else must not keep all others out. Without any answer the server may
            // have stalled, and all further work would pile up.
            let step = if self.interval.answers == 0 { self.bounds.min } else { self.value };
            let is_unused = self.interval.load < self.value / 2;
            self.set(if is_unused { self.bounds.max } else { self.value + step });
            self.interval = Observations::new(now);
        }
        self.value
    }

    fn is_conclusive(&self, length: Duration) -> bool {
        let Observations { load, answers, shortest, .. } = self.interval;
        // Little's law.
        let is_queue = shortest.saturating_mul(answers) >= length * QUEUE_LENGTH_MIN;
        let has_no_queue = load < self.bounds.min || shortest <= self.unloaded + self.target();
        answers >= ANSWERS_MIN && (is_queue || has_no_queue)
    }

    fn target(&self) -> Duration {
        self.bounds.target.mul_f64(self.unloaded.div_duration_f64(DISTANT).max(1.0))
    }

    /// Ends an interval. Returns the time until answers show the effect.
    fn adjust(&mut self) -> Duration {
        let LoadBounds { min, unloaded_max, .. } = self.bounds;
        let Observations { load, answers, shortest, sum, .. } = self.interval;
        let load = load.min(self.value);
        self.unloaded = (sum / answers).min(if load > min { self.unloaded } else { unloaded_max });
        let (delay, target) = (shortest.saturating_sub(self.unloaded), self.target());
        let is_late = delay > target && load >= min;
        if std::mem::replace(&mut self.was_late, is_late) && is_late {
            let is_far_above = shortest > (self.unloaded + target) * 2;
            self.set(if is_far_above { load / 2 } else { load - load / 4 });
            return shortest.min(INTERVAL_MAX);
        }
        self.set(self.value + if delay <= target / 2 { self.value / 4 } else { min / 8 });
        Duration::ZERO
    }

    fn set(&mut self, value: usize) {
        self.value = value.clamp(self.bounds.min, self.bounds.max);
    }
}

#[cfg(test)]
mod tests;
