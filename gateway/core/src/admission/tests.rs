use super::{Window, WindowClass};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

const TICK: Duration = Duration::from_millis(1);
const SECOND: u32 = 1_000;
const REQUESTS_MAX: usize = 65_536;
/// The round trip without a queue.
const ROUND_TRIP: Duration = Duration::from_millis(2);

#[derive(Clone, Copy)]
struct Request {
    arrived: Instant,
    sent: Instant,
    is_batch: bool,
}

/// What happened in one phase.
#[derive(Debug, Default)]
struct Phase {
    served: usize,
    served_batch: usize,
    refused: usize,
    /// Of the requests that are not batch, sorted.
    latencies: Vec<Duration>,
}

impl Phase {
    fn percentile(&self, percent: usize) -> Duration {
        self.latencies.get(self.latencies.len() * percent / 100).copied().unwrap_or_default()
    }
}

/// A gateway and a node that serves a fixed number of requests per millisecond, in order.
struct Model {
    now: Instant,
    window: Window,
    waiting: VecDeque<Instant>,
    waiting_batch: VecDeque<Instant>,
    /// Requests in the node's queue.
    queued: VecDeque<Request>,
    /// Answers on their way, with the time of their arrival.
    answers: VecDeque<(Instant, Request)>,
    in_flight: usize,
    in_flight_batch: usize,
    /// Clients that send their next request after each answer.
    is_closed_loop: bool,
}

impl Model {
    fn new() -> Self {
        let now = Instant::now();
        Self {
            now,
            window: Window::new(now),
            waiting: VecDeque::new(),
            waiting_batch: VecDeque::new(),
            queued: VecDeque::new(),
            answers: VecDeque::new(),
            in_flight: 0,
            in_flight_batch: 0,
            is_closed_loop: false,
        }
    }

    /// Runs with this number of arriving and served requests per millisecond.
    fn run(&mut self, load: usize, capacity: usize, millis: u32) -> Phase {
        let mut phase = Phase::default();
        for _ in 0..millis {
            self.now += TICK;
            for request in self.queued.drain(..capacity.min(self.queued.len())) {
                self.answers.push_back((self.now + ROUND_TRIP, request));
            }
            self.receive(&mut phase);
            for _ in 0..load {
                let wait = self.waiting.front().map_or(Duration::ZERO, |since| self.now - *since);
                if self.window.refuses(self.waiting.len(), 1, wait, Duration::MAX) {
                    phase.refused += 1;
                } else {
                    self.waiting.push_back(self.now);
                }
            }
            self.send();
        }
        phase.latencies.sort_unstable();
        phase
    }

    fn receive(&mut self, phase: &mut Phase) {
        while self.answers.front().is_some_and(|(at, _)| *at <= self.now) {
            let Some((_, request)) = self.answers.pop_front() else { break };
            self.window.record_answer(WindowClass::Read, self.now - request.sent, self.now);
            self.in_flight -= 1;
            if request.is_batch {
                self.in_flight_batch -= 1;
                phase.served_batch += 1;
                self.waiting_batch.push_back(self.now);
            } else {
                phase.served += 1;
                phase.latencies.push(self.now - request.arrived);
                if self.is_closed_loop {
                    self.waiting.push_back(self.now);
                }
            }
        }
    }

    fn send(&mut self) {
        while self.in_flight < self.window.limit() {
            let batch_free = self.in_flight_batch < self.window.batch_limit();
            let (arrived, is_batch) = match self.waiting.pop_front() {
                Some(arrived) => (arrived, false),
                None if batch_free => match self.waiting_batch.pop_front() {
                    Some(arrived) => (arrived, true),
                    None => break,
                },
                None => break,
            };
            self.in_flight += 1;
            self.in_flight_batch += usize::from(is_batch);
            self.queued.push_back(Request { arrived, sent: self.now, is_batch });
        }
        self.window.record_in_flight(self.in_flight, self.in_flight_batch);
    }
}

#[test]
fn overload_is_refused_and_the_capacity_stays_in_use() {
    let mut model = Model::new();
    let capacity = 10;
    let light = model.run(capacity / 2, capacity, 5 * SECOND);
    assert!(light.refused == 0 && light.percentile(99) < Duration::from_millis(10), "{light:?}");
    // Twice and five times the capacity; then the capacity drops by half, and returns.
    for (load, capacity) in [(20, 10), (50, 10), (20, 5), (20, 10)] {
        let phase = model.run(load, capacity, 20 * SECOND);
        let possible = capacity * 20 * SECOND as usize;
        let context = format!("{load} of {capacity}: {} served", phase.served);
        assert!(phase.served * 100 >= possible * 98, "{context}");
        assert!(phase.percentile(50) <= Duration::from_millis(200), "{context}");
        assert!(phase.percentile(99) <= Duration::from_millis(500), "{context}");
    }
    model.run(capacity / 2, capacity, SECOND);
    let after = model.run(capacity / 2, capacity, 5 * SECOND);
    assert!(after.refused == 0 && after.percentile(99) < Duration::from_millis(10), "{after:?}");
}

/// Clients that wait for their answers are never refused, and get the whole capacity.
#[test]
fn closed_loops_are_not_slowed_down() {
    for (clients, capacity) in [(1, 10), (64, 10), (256, 1), (4_096, 25), (16_384, 25)] {
        let mut model = Model::new();
        model.is_closed_loop = true;
        model.waiting = std::iter::repeat_n(model.now, clients).collect();
        model.run(0, capacity, 2 * SECOND);
        let phase = model.run(0, capacity, 10 * SECOND);
        // One tick to send a request, one to serve it, and the round trip.
        let by_latency = clients * 10 * SECOND as usize / 4;
        let possible = by_latency.min(capacity * 10 * SECOND as usize);
        assert!(phase.served * 100 >= possible * 98, "{clients}: {} of {possible}", phase.served);
    }
}

#[test]
fn batch_requests_get_what_the_others_leave() {
    let mut model = Model::new();
    let capacity = 20;
    let all = capacity * 10 * SECOND as usize;
    model.waiting_batch = std::iter::repeat_n(model.now, 4_096).collect();
    model.run(0, capacity, 5 * SECOND);
    let alone = model.run(0, capacity, 10 * SECOND);
    assert!(alone.served_batch * 100 >= all * 95, "{}", alone.served_batch);
    model.run(16, capacity, 5 * SECOND);
    let shared = model.run(16, capacity, 10 * SECOND);
    assert!(shared.refused == 0 && shared.served_batch * 100 >= all * 15, "{shared:?}");
    assert!(shared.percentile(99) < Duration::from_millis(80), "{:?}", shared.percentile(99));
    model.run(40, capacity, 5 * SECOND);
    let none_left = model.run(40, capacity, 10 * SECOND);
    assert!(none_left.served_batch * 100 < all * 2, "{}", none_left.served_batch);
}

#[test]
fn refusals_and_unanswered_requests_shrink_the_window() {
    let began = Instant::now();
    let later = began + Duration::from_millis(150);
    let unanswered = |window: &mut Window, now| {
        window.record_answer(WindowClass::Write, Duration::MAX, now);
    };
    let records: [fn(&mut Window, Instant); 2] = [Window::record_refusal, unanswered];
    for record in records {
        let mut window = Window::new(began);
        window.record_in_flight(4_096, 0);
        (0..100).for_each(|_| record(&mut window, later));
        assert_eq!(window.limit(), 3_072);
    }
    let mut window = Window::new(began);
    window.record_in_flight(100, 0);
    (0..100).for_each(|_| window.record_refusal(later));
    assert_eq!(window.limit(), REQUESTS_MAX, "too few requests to cause an overload");
}

/// A window after an overload, and the present time.
fn reduced_window() -> (Window, Instant) {
    let mut now = Instant::now();
    let mut window = Window::new(now);
    while window.limit() > 300 {
        now += Duration::from_millis(150);
        window.record_in_flight(4_096, 0);
        (0..100).for_each(|_| window.record_refusal(now));
    }
    (window, now)
}

/// The round trips of transactions say nothing, so only refusals could change the limit.
#[test]
fn transactions_with_rare_refusals_get_the_whole_window() {
    let (mut window, mut now) = reduced_window();
    for number in 0..20 * SECOND {
        now += TICK;
        window.record_in_flight(window.limit().min(4_096), 0);
        (0..5).for_each(|_| window.record_unmeasured(now));
        if number.is_multiple_of(50) {
            window.record_refusal(now);
        }
    }
    assert_eq!(window.limit(), REQUESTS_MAX);
}

#[test]
fn light_load_after_an_overload_opens_the_window() {
    let (mut window, mut now) = reduced_window();
    for _ in 0..SECOND {
        now += TICK;
        window.record_in_flight(10, 0);
        window.record_answer(WindowClass::Read, ROUND_TRIP, now);
    }
    assert_eq!(window.limit(), REQUESTS_MAX);
}

/// Writes wait for a distant quorum, and reads do not.
#[test]
fn slow_writes_beside_fast_reads_are_no_overload() {
    let mut now = Instant::now();
    let mut window = Window::new(now);
    for _ in 0..20 * SECOND {
        now += TICK;
        window.record_in_flight(3_000, 0);
        for _ in 0..10 {
            window.record_answer(WindowClass::Read, ROUND_TRIP, now);
            window.record_answer(WindowClass::Write, Duration::from_millis(300), now);
        }
        assert_eq!(window.limit(), REQUESTS_MAX);
    }
}

#[test]
fn fast_reads_do_not_hide_a_queue_of_writes() {
    let (writers, capacity) = (20_000, 2);
    let mut now = Instant::now();
    let mut window = Window::new(now);
    let mut queue = VecDeque::new();
    for _ in 0..60 * SECOND {
        now += TICK;
        for sent in queue.drain(..capacity.min(queue.len())) {
            window.record_answer(WindowClass::Write, now - sent + ROUND_TRIP, now);
        }
        while queue.len() < window.limit().min(writers) {
            queue.push_back(now);
        }
        window.record_in_flight(queue.len(), 0);
        (0..10).for_each(|_| window.record_answer(WindowClass::Read, ROUND_TRIP, now));
    }
    assert!(queue.len() < 1_000, "{} writes wait", queue.len());
}
