//! The queue at the entrance of a gateway. Calls beyond the [`RunningLimit`] wait in a [`FairQueue`], and are refused
//! when they would wait too long. The credit of storage nodes is not enough: no node sees a queue in the gateway, and
//! a call with several steps must be refused before its first one.
//!
//! Invariants:
//! 1. A caller that runs less than an equal share of the limit does not wait.
//! 2. An overload begins only with more than [`CALLS_MIN`] open calls, and lasts only with more than [`RUNNING_MIN`].
//! 3. A call that waits for a leader or a key is *parked*, and does not count as running.
//! 4. The later steps of a transaction wait like other calls, and are never refused.

mod limit;

use super::{CALLS_MIN, CallPlace, CallPlaces, CallerId, FairQueue, Priority, Requester};
use crate::errors::Failure;
use limit::{RUNNING_MIN, RunningLimit};
use parking_lot::Mutex;
use rangedb_types::RangeId;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Code;

/// Only answers lower the limit. So it also counts as reached if [`RUNNING_MIN`] calls get none for this long.
const STALL_AFTER: Duration = Duration::from_millis(500);
/// In a stall, one further call starts per interval: the others may all wait for one node.
const PROBE_INTERVAL: Duration = Duration::from_millis(32);
/// An overload ends this many target latencies after it was last prolonged, which outlasts the swings of the limit.
const OVERLOADED_TARGETS: u32 = 10;
/// Under overload, half as many calls may wait as run, and at least this many, because calls arrive in bursts.
const OVERLOADED_WAITING_MIN: usize = 64;
/// Ranges share the places of calls that wait for a leader, and callers those of calls that wait for a key.
const LEADERLESS_CALLS_MAX: usize = 1_024;
const BLOCKED_CALLS_MAX: usize = 4_096;
/// Delayed refusals keep at most this many connections busy.
const DELAYED_CONNECTIONS_MAX: usize = 4_096;

tokio::task_local! {
    static CURRENT: CountedCall;
}

/// The open calls of a gateway. Reads and writes queue apart, because often only one kind is slow. Cheap to clone.
#[derive(Clone)]
pub struct OpenCalls {
    pub reads: Arc<CallQueue>,
    pub writes: Arc<CallQueue>,
}

/// Starts, delays or refuses the calls of one kind.
pub struct CallQueue {
    state: Mutex<QueueState>,
    leaderless: CallPlaces,
    blocked: CallPlaces,
}

#[derive(Default)]
struct QueueState {
    limit: RunningLimit,
    running: usize,
    /// The running calls of each caller that has any.
    by_caller: BTreeMap<u64, usize>,
    /// The tags of `waiting`, and of calls that have left it.
    order: FairQueue<1>,
    /// The caller of each waiting call, and the channel that starts it with the number of running calls.
    waiting: BTreeMap<u64, (u64, oneshot::Sender<usize>)>,
    last_tag: u64,
    delayed_refusals: usize,
    stalls_at: Option<Instant>,
    probed_at: Option<Instant>,
    overloaded_until: Option<Instant>,
}

/// The call that a task serves, if it is counted. It ends with its last clone. Task-local, like a [`Requester`].
#[derive(Clone, Default)]
pub struct CountedCall(Option<Arc<QueueEntry>>);

struct QueueEntry {
    queue: Arc<CallQueue>,
    caller: u64,
    /// 0 if the call has started at once.
    tag: u64,
    /// When the call started, and how many were running then.
    started: (Instant, usize),
    code: OnceLock<Code>,
    /// How many parallel steps have parked the call, and their one place.
    parked: Mutex<Option<(usize, CallPlace)>>,
}

/// Ends one step's parking when it is dropped.
struct ParkedCall<'a>(&'a QueueEntry);

/// Counts a refused call as open until it is dropped.
struct DelayedRefusal<'a>(&'a CallQueue);

impl OpenCalls {
    pub fn is_overloaded(&self) -> bool {
        self.reads.is_overloaded() || self.writes.is_overloaded()
    }
}

impl Default for OpenCalls {
    fn default() -> Self {
        let places = [LEADERLESS_CALLS_MAX, BLOCKED_CALLS_MAX].map(CallPlaces::new);
        let [reads, writes] = [places.clone(), places].map(|[leaderless, blocked]| {
            Arc::new(CallQueue { state: Mutex::default(), leaderless, blocked })
        });
        Self { reads, writes }
    }
}

impl CallQueue {
    pub fn is_overloaded(&self) -> bool {
        self.state.lock().is_overloaded(Instant::now())
    }

    /// Starts a call unless it has to [wait](Self::wait). One of batch priority is not counted, because it yields to
    /// all others on its way to a node.
    pub fn try_start(self: &Arc<Self>, requester: Requester) -> Option<CountedCall> {
        let (Requester { priority, caller }, now) = (requester, Instant::now());
        let mut state = self.state.lock();
        let has_room = state.waiting.is_empty() && state.running < state.running_max(now);
        if priority == Priority::Batch {
            return has_room.then(CountedCall::default);
        }
        if !has_room && !state.is_below_share(caller, now) && !state.try_probe(now) {
            return None;
        }
        let running = state.add_running(caller, now);
        drop(state);
        Some(CountedCall(Some(Arc::new(self.entry(caller, 0, (now, running))))))
    }

    /// Waits until a call may start. Fails with `Overloaded`, at the latest at `until`.
    pub async fn wait(
        self: &Arc<Self>,
        requester: Requester,
        until: Instant,
    ) -> Result<CountedCall, Failure> {
        if requester.priority == Priority::Batch || self.state.lock().refuses(requester.caller) {
            return Err(Failure::Overloaded);
        }
        self.take_turn(requester.caller, until, true).await.ok_or(Failure::Overloaded)
    }

    /// Waits until a later step of a transaction may start, which it does at `until` in any case. The memory for calls
    /// limits how many wait.
    pub async fn wait_without_refusal(
        self: &Arc<Self>,
        requester: Requester,
        until: Instant,
    ) -> CountedCall {
        if requester.priority == Priority::Batch {
            return CountedCall::default();
        }
        self.take_turn(requester.caller, until, false).await.unwrap_or_default()
    }

    async fn take_turn(
        self: &Arc<Self>,
        caller: u64,
        until: Instant,
        may_refuse: bool,
    ) -> Option<CountedCall> {
        let (mut now, (start, mut started)) = (Instant::now(), oneshot::channel());
        let (tag, patience) = self.state.lock().push(caller, start, now);
        let mut entry = self.entry(caller, tag, (now, 0));
        loop {
            let running = timeout_at(until.min(now + patience), &mut started).await;
            now = Instant::now();
            if let Ok(Ok(running)) = running {
                entry.started = (now, running);
                return Some(CountedCall(Some(Arc::new(entry))));
            }
            // A later step that waits long begins an overload too, in which no further transactions begin.
            if (now >= until || self.state.lock().try_shed(now)) && may_refuse {
                return None;
            }
            if now >= until {
                self.state.lock().start(tag, now);
            }
        }
    }

    /// The pause before a refusal is sent, if it needs one. A few clients that repeat refused calls at once would
    /// otherwise look like an overload for ever.
    ///
    /// `has_connection`: the call has a connection to itself, as in HTTP/1. Each such connection is a task, so refusing
    /// thousands of them again and again would leave no time for the running calls.
    pub fn delay_refusal(
        &self,
        delay_max: Duration,
        has_connection: bool,
    ) -> Option<impl Future<Output = ()>> {
        let mut state = self.state.lock();
        let open_max = if has_connection { DELAYED_CONNECTIONS_MAX } else { CALLS_MIN };
        if state.open() > open_max || !state.is_overloaded(Instant::now()) {
            return None;
        }
        state.delayed_refusals += 1;
        let (delayed, delay) = (DelayedRefusal(self), delay_max.min(state.overload_time()));
        drop(state);
        Some(async move {
            sleep(delay).await;
            drop(delayed);
        })
    }

    fn entry(self: &Arc<Self>, caller: u64, tag: u64, started: (Instant, usize)) -> QueueEntry {
        let (code, parked) = Default::default();
        QueueEntry { queue: Arc::clone(self), caller, tag, started, code, parked }
    }
}

impl QueueState {
    fn is_overloaded(&self, now: Instant) -> bool {
        self.overloaded_until.is_some_and(|until| now < until)
    }

    fn overload_time(&self) -> Duration {
        self.limit.target(true) * OVERLOADED_TARGETS
    }

    fn open(&self) -> usize {
        self.running + self.waiting.len() + self.delayed_refusals
    }

    fn is_stalled(&self, now: Instant) -> bool {
        self.stalls_at.is_some_and(|at| now >= at)
    }

    fn running_max(&self, now: Instant) -> usize {
        if self.is_stalled(now) { RUNNING_MIN } else { self.limit.get(self.is_overloaded(now)) }
    }

    fn is_below_share(&self, caller: u64, now: Instant) -> bool {
        let running = self.by_caller.get(&caller).copied().unwrap_or(0);
        (running + 1) * self.by_caller.len() <= self.running_max(now)
    }

    fn try_probe(&mut self, now: Instant) -> bool {
        let is_due =
            self.is_stalled(now) && self.probed_at.is_none_or(|at| now >= at + PROBE_INTERVAL);
        self.probed_at = is_due.then_some(now).or(self.probed_at);
        is_due
    }

    /// True if a call that waits too long is refused.
    fn try_shed(&mut self, now: Instant) -> bool {
        let open_max = if self.is_overloaded(now) { RUNNING_MIN } else { CALLS_MIN };
        if self.open() > open_max {
            self.overloaded_until = Some(now + self.overload_time());
        }
        self.is_overloaded(now)
    }

    /// True if a further call of this caller would wait too long. A refusal costs much less before a wait than after it.
    fn is_futile(&self, caller: CallerId, now: Instant) -> bool {
        let waiting_max = (self.running / 2).max(OVERLOADED_WAITING_MIN);
        let has_share = self.order.of_caller(caller).0 * self.by_caller.len() >= waiting_max;
        (has_share && self.is_overloaded(now))
            || self.is_stalled(now)
            || self.order.is_full_for(caller)
    }

    /// True if a further call of this caller is refused without a wait.
    fn refuses(&mut self, caller: u64) -> bool {
        let now = Instant::now();
        self.order.compact(self.waiting.len(), |tag| self.waiting.contains_key(&tag));
        self.is_futile(CallerId(caller), now) && self.try_shed(now)
    }

    /// Queues a call. Returns its tag, and how long it may wait under overload.
    fn push(
        &mut self,
        caller: u64,
        start: oneshot::Sender<usize>,
        now: Instant,
    ) -> (u64, Duration) {
        self.order.compact(self.waiting.len(), |tag| self.waiting.contains_key(&tag));
        self.last_tag += 1;
        self.order.push(CallerId(caller), self.last_tag);
        self.waiting.insert(self.last_tag, (caller, start));
        self.start_waiting(now);
        (self.last_tag, self.limit.target(self.is_overloaded(now)))
    }

    fn start_waiting(&mut self, now: Instant) {
        while self.running < self.running_max(now)
            && let Some(tag) = self.order.pop()
        {
            self.start(tag, now);
        }
    }

    /// Starts a call, if it still waits.
    fn start(&mut self, tag: u64, now: Instant) {
        if let Some((caller, start)) = self.waiting.remove(&tag) {
            // If the call is being cancelled, the drop of its entry ends it.
            let _received = start.send(self.add_running(caller, now));
        }
    }

    /// Returns the number of running calls.
    fn add_running(&mut self, caller: u64, now: Instant) -> usize {
        *self.by_caller.entry(caller).or_default() += 1;
        self.running += 1;
        if self.running >= RUNNING_MIN && self.stalls_at.is_none() {
            self.stalls_at = Some(now + STALL_AFTER.max(self.limit.target(false)));
        }
        self.running
    }

    fn remove_running(&mut self, caller: u64, now: Instant) {
        match self.by_caller.get_mut(&caller) {
            Some(running) if *running > 1 => *running -= 1,
            _ => drop(self.by_caller.remove(&caller)),
        }
        self.running -= 1;
        self.start_waiting(now);
        if self.running == 0 {
            self.stalls_at = None;
            if !self.is_overloaded(now) {
                self.limit.lift();
            }
        }
    }
}

impl CountedCall {
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Records the status of the call's answer.
    pub fn end(self, code: Code) {
        if let Some(entry) = self.0 {
            entry.code.get_or_init(|| code);
        }
    }

    /// Parks the call during a wait for another transaction, if its caller has a place left.
    pub async fn wait_for_key<F: Future>(self, wait: F) -> F::Output {
        let entry = self.0.as_deref().filter(|it| it.try_park(&it.queue.blocked, it.caller));
        let _parked = entry.map(ParkedCall);
        wait.await
    }

    /// Parks the call for the rest of its life. Returns false if the range has no place left.
    pub fn try_wait_for_leader(&self, range_id: RangeId) -> bool {
        self.0.as_ref().is_none_or(|it| it.try_park(&it.queue.leaderless, range_id.get()))
    }
}

impl QueueEntry {
    fn try_park(&self, places: &CallPlaces, owner: u64) -> bool {
        let mut parked = self.parked.lock();
        if let Some((steps, _)) = &mut *parked {
            *steps += 1;
        } else if let Some(place) = places.take(owner) {
            *parked = Some((1, place));
            self.queue.state.lock().remove_running(self.caller, Instant::now());
        }
        parked.is_some()
    }
}

impl Drop for DelayedRefusal<'_> {
    fn drop(&mut self) {
        self.0.state.lock().delayed_refusals -= 1;
    }
}

impl Drop for ParkedCall<'_> {
    fn drop(&mut self) {
        let mut parked = self.0.parked.lock();
        if let Some((steps @ 2.., _)) = &mut *parked {
            *steps -= 1;
        } else {
            *parked = None;
            self.0.queue.state.lock().add_running(self.0.caller, Instant::now());
        }
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        let ((began, running), code, now) = (self.started, self.code.take(), Instant::now());
        let mut state = self.queue.state.lock();
        if matches!(code, Some(Code::Ok | Code::FailedPrecondition | Code::Aborted)) {
            state.stalls_at = None;
        }
        if self.parked.get_mut().is_some() || state.waiting.remove(&self.tag).is_some() {
            return state.start_waiting(now);
        }
        // Some errors are immediate, and others take long without any load.
        if code == Some(Code::Ok) {
            let is_overloaded = state.is_overloaded(now);
            state.limit.record(now - began, running, is_overloaded);
        }
        state.remove_running(self.caller, now);
    }
}

#[cfg(test)]
mod tests;
