//! The environment of the gateways, which the search drives step by step.
//!
//! It has the messages in flight, the oracle, the clock, and the events that clients recorded. Invariants: tasks run
//! only between two steps; a run is determined by its steps.

use super::client::{Client, Log, Script};
use super::gateway;
use super::gateway::{Gateway, Message};
use super::leaders::{Leaders, Role};
use super::node::{InjectedBug, Node, NodeResult, describe, may_propose, outcome, short};
use super::scenario::{Bounds, Ranges, Scenario};
use super::store::Store;
use crate::nodes::RequestOutcome;
use prost::Message as _;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{DataRequest, DataResponse};
use rangedb_storage_node::api::standalone;
use rangedb_storage_node::execution::RequestError;
use rangedb_types::{RequestId, Timestamp};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Longer than any pause between retries, and shorter than the lifetime of an intent.
pub(super) const SHORT_PAUSE: Duration = Duration::from_millis(1_100);
/// Longer than the lifetime of an intent.
const LONG_PAUSE: Duration = Duration::from_millis(4_300);
/// Longer than the lifetime of a pessimistic transaction.
const LONG_PAUSE_PESSIMISTIC: Duration = Duration::from_millis(10_300);

/// A possible next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The oracle answers a gateway.
    GrantTimestamp(usize),
    /// A message is executed and answered.
    Deliver(usize),
    /// A message is executed after its sender has stopped waiting.
    DeliverLate(usize),
    /// The connection of a message breaks; the message is delivered late or never.
    BreakConnection(usize),
    /// A gateway crashes.
    Crash(usize),
    ShortPause,
    LongPause,
    /// A range's leader is paused and replaced, and does not notice it.
    ReplaceLeader(u64),
    /// A leader is replaced while it proposes the changes of a message. The sender does not learn whether the proposal
    /// survives.
    ReplaceLeaderDuring {
        message: usize,
        survives: bool,
    },
}

pub(super) struct World {
    pub(super) store: Store,
    pub(super) log: Log,
    /// One line for each step, if requested.
    pub(super) trace: Option<Vec<String>>,
    pub(super) shared: Timestamp,
    gateways: Vec<Gateway>,
    ranges: Ranges,
    leaders: Leaders,
    /// Ranges have a second replica, because leaders may change.
    has_followers: bool,
    pending: Vec<Message>,
    late: Vec<Message>,
    remaining: Bounds,
    /// No more choices: the first possible step is taken.
    in_order: bool,
    last: Timestamp,
    start: Instant,
    exact: bool,
    /// All clients run the same script.
    clients_are_identical: bool,
    bug: Option<InjectedBug>,
    client_timeout: Duration,
    /// The length of a long pause.
    long: Duration,
}

impl World {
    /// Creates the initial values, and starts every client.
    pub(super) fn new(scenario: &Scenario, traced: bool) -> Self {
        let mut world = Self {
            store: Store::default(),
            log: Log::default(),
            trace: traced.then(Vec::new),
            shared: Timestamp::ZERO,
            gateways: Vec::new(),
            ranges: scenario.ranges,
            leaders: Leaders::default(),
            has_followers: scenario.bounds.leader_changes > 0,
            pending: Vec::new(),
            late: Vec::new(),
            remaining: scenario.bounds,
            in_order: false,
            last: Timestamp::ZERO,
            start: Instant::now(),
            exact: scenario.exact,
            clients_are_identical: scenario.clients.windows(2).all(|pair| pair[0] == pair[1])
                && scenario.ranges != Ranges::Merging,
            bug: scenario.bug,
            client_timeout: scenario.client_timeout,
            long: if scenario.clients.iter().any(Script::is_pessimistic) {
                LONG_PAUSE_PESSIMISTIC
            } else {
                LONG_PAUSE
            },
        };
        let first = world.oracle();
        for name in ["a", "b"] {
            let put = rangedb_mvcc::put(name.as_bytes(), b"first", 0, first, RequestId(7));
            world.store.apply(&put);
        }
        world.shared = world.oracle();
        let mut shared = None;
        for (number, script) in scenario.clients.iter().enumerate() {
            let mut client = world.add_gateway(script.calls_two());
            if number < scenario.at_first_gateway {
                client.dispatcher = Arc::clone(shared.get_or_insert(client.dispatcher));
            }
            world.gateways[number].client = Some(tokio::spawn(client.run(*script)));
        }
        world
    }

    /// Adds a gateway with an idle client. With `calls_two`, the client also has the dispatcher of another gateway.
    pub(super) fn add_gateway(&mut self, calls_two: bool) -> Client {
        let [first, others] = self.ranges.known();
        let (here, elsewhere) =
            if self.gateways.is_empty() { (first, others) } else { (others, first) };
        let mut gateway = Gateway::new(self.exact);
        let dispatcher = gateway.dispatcher(here, self.has_followers);
        let elsewhere = if calls_two {
            gateway.dispatcher(elsewhere, self.has_followers)
        } else {
            Arc::clone(&dispatcher)
        };
        let state = Arc::clone(&gateway.state);
        self.gateways.push(gateway);
        Client {
            number: self.gateways.len() - 1,
            dispatcher,
            other_dispatcher: elsewhere,
            log: Arc::clone(&self.log),
            shared: self.shared,
            client_timeout: self.client_timeout,
            state,
        }
    }

    pub(super) fn spawn(&mut self, number: usize, work: impl Future<Output = ()> + Send + 'static) {
        self.gateways[number].client = Some(tokio::spawn(work));
    }

    /// A new timestamp.
    fn oracle(&mut self) -> Timestamp {
        let now = Timestamp::new(time(self.start), 0);
        self.last = now.max(self.last.next());
        self.last
    }

    fn aligned_oracle(&mut self) -> Timestamp {
        self.last = self.oracle().align_up();
        self.last
    }

    /// Runs all tasks until every one of them is waiting.
    pub(super) async fn run_until_idle(&mut self) {
        loop {
            // One pass for tasks that are ready, and further ones for tasks that these wake.
            for _ in 0..3 {
                tokio::task::yield_now().await;
            }
            if !self.collect() {
                return;
            }
        }
    }

    /// Collects new requests. Returns false if there are none.
    fn collect(&mut self) -> bool {
        let (mut sent, now, last) = (Vec::new(), Instant::now(), self.last);
        let mut anything = false;
        for (number, gateway) in self.gateways.iter_mut().enumerate() {
            for (waiter, is_aligned) in gateway.timestamps.take_requests() {
                anything = true;
                if !is_aligned && gateway.state.only_time.swap(false, Ordering::Relaxed) {
                    gateway.grant(waiter, Timestamp::new(time(self.start), 0));
                } else {
                    gateway.timestamp_requests.push((waiter, is_aligned));
                }
            }
            gateway.timestamp_requests.retain(|(waiter, _)| !waiter.is_closed());
            for (connection, request) in gateway.take_sent() {
                let bytes = DataRequest { tag: 0, ..request.clone() }.encode_to_vec();
                let expires = now + Duration::from_millis(request.timeout_ms.into());
                let (gateway, tag, sent_at) = (number, request.tag, last);
                sent.push(Message {
                    gateway,
                    connection,
                    tag,
                    request,
                    bytes,
                    sent: sent_at,
                    expires,
                });
            }
        }
        // The order of concurrent steps of one call carries no meaning.
        sent.sort_by(|a, b| {
            (a.gateway, a.connection, &a.bytes).cmp(&(b.gateway, b.connection, &b.bytes))
        });
        anything |= !sent.is_empty();
        self.pending.extend(sent);
        anything
    }

    pub(super) fn is_over(&self) -> bool {
        self.gateways.iter().all(Gateway::is_done)
    }

    pub(super) fn late(&self) -> usize {
        self.late.len()
    }

    /// True if no fault has occurred.
    pub(super) fn had_no_faults(&self, bounds: &Bounds) -> bool {
        self.remaining.crashes == bounds.crashes && self.remaining.losses == bounds.losses
    }

    /// All possible next steps, in a reproducible order.
    pub(super) fn steps(&self) -> Vec<Step> {
        let mut steps = self.all_steps();
        if self.in_order {
            steps.truncate(1);
        }
        // Identical clients are interchangeable, so the first one always begins.
        let begun = |gateway: &Gateway| gateway.begun || gateway.crashed;
        if self.clients_are_identical && !self.gateways.iter().any(begun) {
            steps.retain(|step| self.gateway_of(*step).is_none_or(|number| number == 0));
        }
        steps
    }

    fn all_steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        for (number, gateway) in self.gateways.iter().enumerate() {
            if !gateway.timestamp_requests.is_empty() {
                steps.push(Step::GrantTimestamp(number));
            }
        }
        steps.extend((0..self.pending.len()).map(Step::Deliver));
        let stuck = steps.is_empty();
        if self.in_order && stuck {
            return vec![Step::ShortPause];
        }
        steps.extend((0..self.late.len()).map(Step::DeliverLate));
        if self.remaining.losses > 0 {
            steps.extend((0..self.pending.len()).map(Step::BreakConnection));
        }
        if self.remaining.crashes > 0 {
            let alive = |number: &usize| !self.gateways[*number].is_done();
            steps.extend((0..self.gateways.len()).filter(alive).map(Step::Crash));
        }
        if stuck || (self.remaining.short_pauses > 0 && self.any_client_only_waits()) {
            steps.push(Step::ShortPause);
        }
        if self.remaining.long_pauses > 0 {
            steps.push(Step::LongPause);
        }
        if self.remaining.leader_changes > 0 {
            steps.extend(self.leader_changes());
        }
        steps
    }

    /// All ways in which a leader can be replaced now.
    fn leader_changes(&self) -> impl Iterator<Item = Step> {
        let ranges = self.ranges.known()[0].iter().copied();
        let idle = ranges.filter(|id| self.leaders.may_be_replaced(*id)).map(Step::ReplaceLeader);
        let proposing = self.pending.iter().enumerate().filter(|(_, pending)| {
            self.leaders.may_be_replaced(pending.request.range_id)
                && self.gateways[pending.gateway].connections[pending.connection].node
                    == gateway::FIRST
                && may_propose(&pending.request)
        });
        let during = proposing.flat_map(|(message, _)| {
            [true, false].map(|survives| Step::ReplaceLeaderDuring { message, survives })
        });
        idle.chain(during)
    }

    fn gateway_of(&self, step: Step) -> Option<usize> {
        match step {
            Step::GrantTimestamp(number) | Step::Crash(number) => Some(number),
            Step::Deliver(at)
            | Step::BreakConnection(at)
            | Step::ReplaceLeaderDuring { message: at, .. } => Some(self.pending[at].gateway),
            Step::DeliverLate(at) => Some(self.late[at].gateway),
            Step::ShortPause | Step::LongPause | Step::ReplaceLeader(_) => None,
        }
    }

    /// True if a client is waiting only for time to pass.
    fn any_client_only_waits(&self) -> bool {
        self.gateways.iter().enumerate().any(|(number, gateway)| {
            let waits = |pending: &Message| pending.gateway == number;
            !gateway.is_done()
                && gateway.timestamp_requests.is_empty()
                && !self.pending.iter().any(waits)
        })
    }

    /// A name for a step that identifies it in every run with the same history.
    pub(super) fn name(&self, step: Step) -> String {
        let of = |pending: &Message| {
            let Message { gateway, connection, request, .. } = pending;
            let connection = &self.gateways[*gateway].connections[*connection];
            // The second node receives requests only if leaders change.
            let node = if connection.node == gateway::FIRST { "" } else { " at the second node" };
            format!("{gateway} {}{node}", describe(request))
        };
        match step {
            Step::GrantTimestamp(gateway) => format!("{gateway} timestamp"),
            Step::Deliver(at) => of(&self.pending[at]),
            Step::DeliverLate(at) => format!("late {}", of(&self.late[at])),
            Step::BreakConnection(at) => format!("break connection of {}", of(&self.pending[at])),
            Step::Crash(gateway) => format!("{gateway} crashes"),
            Step::ShortPause => "short pause".to_owned(),
            Step::LongPause => "long pause".to_owned(),
            Step::ReplaceLeader(range) => format!("the leader of {range} is replaced"),
            Step::ReplaceLeaderDuring { message, survives } => {
                let end = if survives { "survives" } else { "is lost" };
                format!("{} {end} as its leader is replaced", of(&self.pending[message]))
            }
        }
    }

    pub(super) async fn take(&mut self, step: Step) {
        let name = self.trace.is_some().then(|| self.name(step));
        let result = match step {
            Step::GrantTimestamp(number) => {
                let (waiter, is_aligned) = self.gateways[number].timestamp_requests.remove(0);
                let timestamp = if is_aligned { self.aligned_oracle() } else { self.oracle() };
                let gateway = &mut self.gateways[number];
                gateway.begin(&self.log);
                gateway.record(("timestamp", timestamp, self.start.elapsed()));
                let reads_latest = std::mem::take(&mut gateway.reads_latest);
                gateway.state.only_time.store(reads_latest, Ordering::Relaxed);
                gateway.grant(waiter, timestamp);
                short(timestamp.0)
            }
            Step::Deliver(at) => {
                let pending = self.pending.remove(at);
                let answer = self.execute(&pending);
                self.answer(&pending, answer)
            }
            Step::DeliverLate(at) => {
                let pending = self.late.remove(at);
                outcome(&self.execute(&pending))
            }
            Step::BreakConnection(at) => {
                self.remaining.losses -= 1;
                let pending = self.pending.remove(at);
                self.give_up(pending, RequestOutcome::Lost);
                String::new()
            }
            Step::Crash(number) => {
                self.remaining.crashes -= 1;
                self.crash(number);
                String::new()
            }
            Step::ShortPause => {
                self.count_short_pause();
                self.advance(SHORT_PAUSE).await;
                String::new()
            }
            Step::LongPause => {
                self.remaining.long_pauses -= 1;
                self.advance(self.long).await;
                String::new()
            }
            Step::ReplaceLeader(range) => {
                self.remaining.leader_changes -= 1;
                self.leaders.replace(range, &self.store);
                String::new()
            }
            Step::ReplaceLeaderDuring { message, survives } => {
                self.remaining.leader_changes -= 1;
                let pending = self.pending.remove(message);
                let answer = self.replace_at(&pending, survives);
                self.answer(&pending, answer)
            }
        };
        if let (Some(trace), Some(name)) = (&mut self.trace, name) {
            let arrow = if result.is_empty() { "" } else { " -> " };
            trace.push(format!("{name}{arrow}{result}"));
        }
    }

    /// Sends a node's answer to its gateway, and describes it.
    fn answer(&mut self, pending: &Message, answer: Answer) -> String {
        let (description, bytes) = (outcome(&answer), encoded(&answer));
        let gateway = &mut self.gateways[pending.gateway];
        gateway.begin(&self.log);
        gateway.record_conflict(&pending.request, &answer);
        gateway.record((
            "answered",
            pending.connection,
            &pending.bytes,
            bytes,
            self.start.elapsed(),
        ));
        gateway.answer(pending, RequestOutcome::Answered(Some(answer)));
        description
    }

    fn execute(&mut self, pending: &Message) -> Answer {
        let (answer, mutations) = self.propose(pending);
        self.store.apply(&mutations);
        answer
    }

    /// Executes a message whose leader is replaced before it applies the proposal.
    fn replace_at(&mut self, pending: &Message, survives: bool) -> Answer {
        let (answer, mutations) = self.propose(pending);
        self.leaders.replace(pending.request.range_id, &self.store);
        if mutations.is_empty() {
            return answer;
        }
        if survives {
            self.store.apply(&mutations);
        }
        standalone::refused(RequestError::OutcomeUnknown(
            "leadership was lost while it was under way",
        ))
    }

    /// The answer of a node if its proposal succeeds, and the changes.
    fn propose(&mut self, pending: &Message) -> NodeResult {
        let id = pending.request.range_id;
        let node = self.gateways[pending.gateway].connections[pending.connection].node;
        let (store, replaced) = match self.leaders.role(node, id) {
            Role::Leader => (self.store.clone(), None),
            Role::Replaced(seen) => (seen, Some(self.leaders.not_leader(id))),
            Role::Follower => {
                return (standalone::refused(self.leaders.not_leader(id)), Vec::new());
            }
        };
        let span = gateway::range(id, self.has_followers).span;
        let (sent, bug) = (pending.sent, self.bug);
        let node = Node { store: &store, range: &span, sent, bug, replaced };
        let mut last = self.last;
        let now = Timestamp::new(time(self.start), 0);
        // A status check needs only the time.
        let only_time = describe(&pending.request).starts_with("status");
        let mut oracle = || {
            last = now.max(if only_time { last } else { last.next() });
            last
        };
        let done = node.answer(&pending.request, &mut oracle);
        self.last = last;
        done
    }

    fn give_up(&mut self, pending: Message, outcome: RequestOutcome) {
        let gateway = &mut self.gateways[pending.gateway];
        gateway.begin(&self.log);
        gateway.record(("lost", pending.connection, &pending.bytes, self.start.elapsed()));
        gateway.answer(&pending, outcome);
        self.late.push(pending);
    }

    /// A short pause counts only if another step was possible.
    fn count_short_pause(&mut self) {
        let all_wait = self.pending.is_empty()
            && self.gateways.iter().all(|gateway| gateway.timestamp_requests.is_empty());
        if !all_wait {
            self.remaining.short_pauses -= 1;
            return;
        }
        self.in_order |= self.remaining.waits == 0;
        self.remaining.waits = self.remaining.waits.saturating_sub(1);
    }

    fn crash(&mut self, number: usize) {
        let gateway = &mut self.gateways[number];
        gateway.crashed = true;
        gateway.end.cancel();
        if let Some(client) = &gateway.client {
            client.abort();
        }
        gateway.timestamp_requests.clear();
        let (gone, stays) = std::mem::take(&mut self.pending)
            .into_iter()
            .partition(|pending: &Message| pending.gateway == number);
        self.pending = stays;
        self.late.extend::<Vec<_>>(gone);
    }

    /// Lets time pass until all lifetimes have ended.
    pub(super) async fn advance_past_lifetimes(&mut self) {
        self.advance(self.long).await;
    }

    /// Lets time pass, and ends expired requests.
    async fn advance(&mut self, time: Duration) {
        tokio::time::advance(time).await;
        let now = Instant::now();
        while let Some(at) = self.pending.iter().position(|pending| pending.expires <= now) {
            let pending = self.pending.remove(at);
            self.give_up(pending, RequestOutcome::TimedOut);
        }
    }

    /// The first possible step; `None` when all gateways are done.
    pub(super) fn next_in_order(&self) -> Option<Step> {
        if self.is_over() {
            return None;
        }
        self.steps().into_iter().next()
    }

    pub(super) fn no_more_faults(&mut self) {
        self.in_order = true;
    }

    /// Executes the oldest message whose sender has stopped waiting.
    pub(super) fn deliver_late(&mut self) {
        let pending = self.late.remove(0);
        let answer = self.execute(&pending);
        if let Some(trace) = &mut self.trace {
            let what = describe(&pending.request);
            trace.push(format!("late {} {what} -> {}", pending.gateway, outcome(&answer)));
        }
    }

    /// A hash that is equal for states with the same possible continuations.
    pub(super) fn hash(&self) -> u128 {
        let half = |seed: u8| {
            let mut hasher = DefaultHasher::new();
            (seed, &self.store, self.last, self.remaining, self.in_order, self.start.elapsed())
                .hash(&mut hasher);
            self.leaders.hash(&mut hasher);
            for (number, gateway) in self.gateways.iter().enumerate() {
                let done = gateway.is_done();
                let history = if done { 0 } else { gateway.history };
                let acknowledged = gateway.state.acknowledged();
                (gateway.crashed, done, history, acknowledged, gateway.timestamp_requests.len())
                    .hash(&mut hasher);
                if self.has_followers && !done {
                    gateway.known_leaders().hash(&mut hasher);
                }
                // The order of one client's events matters. Between clients, `acknowledged` contains what matters.
                for (_, event) in self.log.lock().iter().filter(|(of, _)| *of == number) {
                    format!("{event:?}").hash(&mut hasher);
                }
            }
            for messages in [&self.pending, &self.late] {
                let mut all: Vec<_> = messages
                    .iter()
                    .map(|pending| {
                        (
                            pending.gateway,
                            pending.connection,
                            &pending.bytes,
                            self.timestamp_of(pending),
                        )
                    })
                    .collect();
                all.sort();
                all.hash(&mut hasher);
            }
            hasher.finish()
        };
        u128::from(half(1)) << 64 | u128::from(half(2))
    }

    /// The time at which a message was sent, if it has an effect.
    fn timestamp_of(&self, pending: &Message) -> Timestamp {
        let matters = self.bug == Some(InjectedBug::OldTimestamps);
        if matters { pending.sent } else { Timestamp::ZERO }
    }
}

/// The oracle's time in milliseconds.
fn time(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_millis()).expect("runs are short") + 1
}

fn encoded(answer: &Answer) -> Vec<u8> {
    let result = Some(answer.clone());
    DataResponse { tag: 0, result }.encode_to_vec()
}
