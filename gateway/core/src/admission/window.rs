//! Limits the requests in flight to one storage node. What exceeds the limit waits in the gateway, where it can still
//! be refused.
//!
//! The algorithm is delay-based congestion control, as in TCP Vegas (Brakmo and Peterson, 1995). The delay is the
//! shortest round trip of an interval, less the shortest one without a queue: only a standing queue delays even the
//! fastest request (CoDel, Nichols and Jacobson, 2012). Reads and writes are measured separately, because a node may
//! have a queue for only one of them. All other answers show only that the node works. Batch requests have a limit with
//! a lower target, so they yield to the others (LEDBAT, RFC 6817).
//!
//! Invariant: while there is no delay, the limits grow until they hold nothing back.

use std::time::Duration;
use tokio::time::Instant;

/// Minimum length of an interval.
const INTERVAL: Duration = Duration::from_millis(100);
/// Minimum number of answers in an interval, and of measured round trips.
const SAMPLES_MIN: u32 = 8;
/// An interval in which the node refused more than one request in this many counts as overloaded.
const REFUSED_PART: u32 = 10;
/// The accepted delay.
const TARGET: Duration = Duration::from_millis(100);
const BATCH_TARGET: Duration = Duration::from_millis(25);
/// The limit never falls below this, so up to this number of concurrent requests are never held back.
const LIMIT_MIN: usize = 256;
const BATCH_LIMIT_MIN: usize = 16;
/// The limits without a delay. A node stops reading from a stream long before.
const LIMIT_MAX: usize = 65_536;
/// The limits grow by one part in this many while the delay is short, and otherwise by one part of their minimum.
const GROWTH_PART: usize = 4;
const SLOW_GROWTH_PART: usize = 8;
/// A round trip without a queue counts as this at most. Otherwise the limit would follow the delay of a slow node.
/// Writes wait for a quorum, which may be far away.
const UNLOADED_READ_MAX: Duration = Duration::from_millis(250);
const UNLOADED_WRITE_MAX: Duration = Duration::from_millis(500);
/// After the limit was reduced, nothing is measured for one round trip, but for this time at most.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// From this pressure on, a node gets fewer batch requests.
const PRESSURE_HIGH_PERCENT: u32 = 50;
/// Requests wait for a place in the window for about this time at most.
const WAIT_MAX: Duration = Duration::from_millis(100);
/// Each caller may have this many requests waiting, however many callers there are.
const WAITING_MIN: usize = 32;

/// One of the two limits.
#[derive(Debug)]
struct Limit {
    value: usize,
    min: usize,
    target: Duration,
    /// The most requests in flight in the present interval.
    used: usize,
}

impl Limit {
    const fn new(min: usize, target: Duration) -> Self {
        Self { value: LIMIT_MAX, min, target, used: 0 }
    }

    fn adjust(&mut self, delay: Duration) {
        let used = std::mem::take(&mut self.used);
        if delay > self.target {
            // Fewer requests cannot be the reason for the delay.
            if used >= self.min {
                self.value = (used.min(self.value) * 3 / 4).max(self.min);
            }
        } else if delay <= self.target / 2 {
            // A limit that holds nothing back is not needed.
            let is_unused = used < self.value / 2;
            let value = if is_unused { LIMIT_MAX } else { self.value + self.value / GROWTH_PART };
            self.value = value.min(LIMIT_MAX);
        } else if used >= self.value {
            self.value = (self.value + (self.min / SLOW_GROWTH_PART).max(1)).min(LIMIT_MAX);
        }
    }
}

/// Requests whose round trips are compared with each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WindowClass {
    Read,
    Write,
}

/// The round trips of one class.
#[derive(Debug)]
struct RoundTrips {
    /// The shortest one without a queue.
    unloaded: Duration,
    unloaded_max: Duration,
    samples: u32,
    shortest: Duration,
}

impl RoundTrips {
    const fn new(unloaded_max: Duration) -> Self {
        Self { unloaded: unloaded_max, unloaded_max, samples: 0, shortest: Duration::MAX }
    }

    /// Ends an interval. Returns the shortest round trip, and its delay; zero if there were too few samples, which then
    /// count for the next interval.
    fn end_interval(&mut self, has_queue: bool) -> (Duration, Duration) {
        if self.samples < SAMPLES_MIN {
            return (Duration::ZERO, Duration::ZERO);
        }
        self.samples = 0;
        let shortest = std::mem::replace(&mut self.shortest, Duration::MAX);
        let known = if has_queue { self.unloaded } else { self.unloaded_max };
        self.unloaded = known.min(shortest);
        (shortest, shortest - self.unloaded)
    }
}

/// The limits for one node.
#[derive(Debug)]
pub struct Window {
    all: Limit,
    batch: Limit,
    reads: RoundTrips,
    writes: RoundTrips,
    /// The last value that the node reported, in percent.
    pressure: u32,
    /// The present interval. It may begin in the future: then earlier answers do not show the effect of the limit yet.
    began: Instant,
    answers: u32,
    refused: u32,
}

impl Window {
    pub fn new(now: Instant) -> Self {
        Self {
            all: Limit::new(LIMIT_MIN, TARGET),
            batch: Limit::new(BATCH_LIMIT_MIN, BATCH_TARGET),
            reads: RoundTrips::new(UNLOADED_READ_MAX),
            writes: RoundTrips::new(UNLOADED_WRITE_MAX),
            pressure: 0,
            began: now,
            answers: 0,
            refused: 0,
        }
    }

    /// Maximum number of requests in flight.
    pub const fn limit(&self) -> usize {
        self.all.value
    }

    /// Maximum number of batch requests among them.
    pub const fn batch_limit(&self) -> usize {
        self.batch.value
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
        let share = (self.all.value / 2 / callers.max(1)).max(WAITING_MIN);
        waiting > 0 && (waiting >= share || wait >= WAIT_MAX.min(time_left))
    }

    /// Records the requests in flight after some were sent.
    pub fn record_in_flight(&mut self, all: usize, batch: usize) {
        self.all.used = self.all.used.max(all);
        self.batch.used = self.batch.used.max(batch);
    }

    /// Records the pressure that the node reported, in percent.
    pub const fn record_pressure(&mut self, percent: u32) {
        self.pressure = percent;
    }

    /// Records the answer to a request that takes long only if the node is overloaded. [`Duration::MAX`]: there was
    /// none in time.
    pub fn record_answer(&mut self, class: WindowClass, round_trip: Duration, now: Instant) {
        if now >= self.began {
            let class = match class {
                WindowClass::Read => &mut self.reads,
                WindowClass::Write => &mut self.writes,
            };
            class.samples += 1;
            class.shortest = class.shortest.min(round_trip);
        }
        self.record(now, false);
    }

    /// Records any other answer. Its round trip says nothing.
    pub fn record_unmeasured(&mut self, now: Instant) {
        self.record(now, false);
    }

    /// Records that the node refused a request because all of it is overloaded.
    pub fn record_refusal(&mut self, now: Instant) {
        self.record(now, true);
    }

    fn record(&mut self, now: Instant, is_refused: bool) {
        if now < self.began {
            return;
        }
        self.answers += 1;
        self.refused += u32::from(is_refused);
        if self.answers >= SAMPLES_MIN && now.saturating_duration_since(self.began) >= INTERVAL {
            self.end_interval(now);
        }
    }

    fn end_interval(&mut self, now: Instant) {
        let has_queue = self.all.used > self.all.min;
        let (read, read_delay) = self.reads.end_interval(has_queue);
        let (write, write_delay) = self.writes.end_interval(has_queue);
        let is_refusing = self.refused > self.answers / REFUSED_PART;
        let delay = if is_refusing { Duration::MAX } else { read_delay.max(write_delay) };
        self.all.adjust(delay);
        let is_under_pressure = self.pressure >= PRESSURE_HIGH_PERCENT;
        self.batch.adjust(if is_under_pressure { Duration::MAX } else { delay });
        let pause = if delay > TARGET { read.max(write).min(PAUSE_MAX) } else { Duration::ZERO };
        (self.began, self.answers, self.refused) = (now + pause, 0, 0);
    }
}
