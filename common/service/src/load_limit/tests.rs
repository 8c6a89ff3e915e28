use super::*;
use std::collections::VecDeque;

const MS: Duration = Duration::from_millis(1);
const BOUNDS: LoadBounds = LoadBounds {
    min: 256,
    max: 65_536,
    target: Duration::from_millis(100),
    unloaded_max: Duration::from_millis(500),
};

/// A server that works in order, and refuses what exceeds its limit.
struct Server {
    now: Instant,
    limit: LoadLimit,
    queue: VecDeque<Instant>,
}

impl Server {
    fn new() -> Self {
        let now = Instant::now();
        Self { now, limit: LoadLimit::new(BOUNDS, now), queue: VecDeque::new() }
    }

    /// Requests arrive and are served at these rates per millisecond. Returns the latencies, sorted.
    fn run(&mut self, load: usize, capacity: usize, millis: usize) -> Vec<Duration> {
        let mut latencies = Vec::new();
        for _ in 0..millis {
            let limit = self.limit.update(self.queue.len(), self.now);
            let admitted = load.min(limit.saturating_sub(self.queue.len()));
            self.queue.extend(std::iter::repeat_n(self.now, admitted));
            self.now += MS;
            for arrived in self.queue.drain(..capacity.min(self.queue.len())) {
                self.limit.record_answers(1, self.now - arrived, self.now);
                latencies.push(self.now - arrived);
            }
        }
        latencies.sort_unstable();
        latencies
    }
}

/// The lowest limit in 10 s with this load. `answers` gives the count and the latency of those of a millisecond.
fn lowest_limit(load: usize, answers: impl Fn(u32) -> (u32, u32)) -> usize {
    let began = Instant::now();
    let mut limit = LoadLimit::new(BOUNDS, began);
    let limits = (0..10_000).map(|millis| {
        let (now, (count, latency)) = (began + MS * millis, answers(millis));
        limit.record_answers(count, MS * latency, now);
        limit.update(load, now)
    });
    limits.min().unwrap()
}

#[test]
fn under_overload_the_queue_is_short_and_the_capacity_stays_in_use() {
    let mut server = Server::new();
    for (load, capacity) in [(20, 10), (50, 10), (20, 5), (20, 10)] {
        let latencies = server.run(load, capacity, 20_000);
        assert_eq!(latencies.len(), capacity * 20_000);
        let [median, p99] = [50, 99].map(|percent| latencies[latencies.len() * percent / 100]);
        assert!(median <= MS * 150 && p99 <= MS * 500, "{load}: {median:?}, {p99:?}");
    }
    server.run(5, 10, 4_000);
    assert_eq!(server.limit.value, BOUNDS.max);
}

#[test]
fn a_stall_opens_the_limit_by_addition_and_idleness_at_once() {
    let mut server = Server::new();
    server.run(20, 10, 5_000);
    assert!(server.limit.value < 2_000);
    server.run(50, 0, 2_000);
    let before = server.limit.value;
    server.run(50, 0, 6_000);
    assert_eq!(server.limit.value, before + 6 * BOUNDS.min);
    server.queue.clear();
    server.run(0, 0, 3_000);
    assert_eq!(server.limit.value, BOUNDS.max);
}

#[test]
fn only_a_queue_that_all_requests_pass_lowers_the_limit() {
    let all_late = |millis| (10, if millis < 1_000 { 2 } else { 900 });
    assert_eq!(lowest_limit(3_000, all_late), BOUNDS.min);
    assert_eq!(lowest_limit(BOUNDS.min - 1, all_late), BOUNDS.max);

    let one_slow_range = |millis| (10, if millis % 50 == 0 { 2 } else { 900 });
    assert_eq!(lowest_limit(3_000, one_slow_range), BOUNDS.max);
    let distant_quorum = |millis| if millis % 700 == 0 { (1, 2) } else { (10, 300) };
    assert_eq!(lowest_limit(3_000, distant_quorum), BOUNDS.max);
    let missed_round_trips = |millis| (10, if millis % 2_000 < 1_000 { 300 } else { 500 });
    assert_eq!(lowest_limit(3_000, missed_round_trips), BOUNDS.max);
    let few_long_scans = |millis| (u32::from(millis % 100 == 0), 1_200);
    assert_eq!(lowest_limit(3_000, few_long_scans), BOUNDS.max);
    let election = |millis| match millis {
        1_000..2_500 => (0, 0),
        2_500..2_550 => (60, 1_500),
        _ => (10, 2),
    };
    assert_eq!(lowest_limit(3_000, election), BOUNDS.max);
}
