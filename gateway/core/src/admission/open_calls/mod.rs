//! Sheds load by limiting the number of concurrent calls. The limit tightens when three quarters of the calls are slow,
//! and during a stall, in which no call is answered at all.
//!
//! The flow control of storage nodes (credit) is not enough: no node sees a queue in the gateway, and a call with
//! several steps must be refused before its first one. The range of a call is not known yet at that point. So a call
//! that later has to wait for a leader, or for its turn after a conflict, stops counting as running, which leaves room
//! for calls to other ranges.
//!
//! Invariants: while calls are answered, a caller with less than an equal share of the limit is not refused; a counted
//! call is in exactly one state (running, queued or leaderless), so its room is never freed twice.
//!
//! Example: six seconds into a stall, 256 + 6 × 32 reads may run, as many writes, and 1,024 calls may wait for leaders:
//! 1,920 in all. The excess calls that were admitted before the stall was detected stop running when their attempts
//! time out.

use super::{CALLS_MIN, CallPlace, CallPlaces, Priority, Requester};
use crate::errors::Failure;
use foldhash::fast::FixedState;
use parking_lot::Mutex;
use rangedb_service::load_limit::{LoadBounds, LoadLimit};
use rangedb_types::RangeId;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

const BOUNDS: LoadBounds = LoadBounds {
    min: CALLS_MIN,
    max: 1 << 20,
    target: Duration::from_millis(100),
    unloaded_max: Duration::from_millis(400),
};
/// Latencies are collected in groups of this size, and the limit follows the lower quartile of each group. The minimum
/// would hide an overload: even when most transactions wait for each other, a few meet no conflict and are fast.
const GROUP_CALLS: u32 = 32;
/// A [`Silence`] of this length is a stall. It exceeds the latency of a distant quorum.
const STALL_AFTER: Duration = Duration::from_millis(500);
/// During a stall, one call beyond [`CALLS_MIN`] is admitted per interval as a probe. The running calls may all wait
/// for one lock or node while the rest of the cluster works.
const PROBE_INTERVAL: Duration = Duration::from_millis(32);
/// The gateway counts as overloaded for this time after the limit has refused a call.
const OVERLOADED_FOR: Duration = Duration::from_secs(1);
/// The limit of running calls that applies to a client connection with a backlog of unread calls. The limit is not
/// zero, so that a gateway that cannot even refuse calls as fast as they arrive still serves some.
const BEHIND_CALLS_MAX: usize = 64;
/// Maximum number of reads and writes that wait for a leader. [`CallPlaces`] divides the places among ranges, so that
/// one unavailable range cannot take them all.
const LEADERLESS_CALLS_MAX: usize = 1_024;

tokio::task_local! {
    static CURRENT: CountedCall;
}

/// The open calls of a gateway. Cheap to clone.
#[derive(Clone)]
pub struct OpenCalls {
    pub reads: CallGate,
    pub writes: CallGate,
    overload: Arc<LastRefusal>,
}

/// Admits or refuses the calls of one kind: reads or writes.
#[derive(Clone)]
pub struct CallGate(Arc<Mutex<CallCounts>>);

/// A guard that keeps a call counted as open until the guard is dropped.
pub struct AdmittedCall<'a> {
    gate: &'a CallGate,
    id: u64,
    caller: u64,
    began: Instant,
    code: Code,
}

/// A handle to the admitted call that the current task serves, if any. Task-local, like a [`Requester`].
#[derive(Clone, Default)]
pub struct CountedCall(Option<(CallGate, u64)>);

/// A guard for a call that waits for its turn after a conflict. Dropping the guard counts the call as running again.
pub struct QueuedCall(CountedCall);

struct CallCounts {
    limit: LoadLimit,
    last_id: u64,
    /// The ids of the running calls. Each open call is in exactly one of `running`, `queued` and `leaderless`.
    running: HashSet<u64, FixedState>,
    queued: HashSet<u64>,
    leaderless: HashMap<u64, CallPlace>,
    leaderless_places: CallPlaces,
    /// The number of open calls of each caller. A caller without open calls has no entry.
    by_caller: BTreeMap<u64, usize>,
    /// Latencies that were not reported to `limit` yet. They are reported once there are [`GROUP_CALLS`].
    group: Vec<Duration>,
    silence: Option<Silence>,
    overload: Arc<LastRefusal>,
}

/// A period without answers. It begins when [`CALLS_MIN`] calls are running, and ends when one is answered or none is
/// left.
struct Silence {
    began: Instant,
    probes: u32,
}

/// When a limit has last refused a call.
#[derive(Default)]
struct LastRefusal {
    at: Mutex<Option<Instant>>,
    /// False if there is certainly no recent refusal, so that the usual check needs neither the lock nor the clock.
    /// Written only while `at` is locked.
    may_be_recent: AtomicBool,
}

impl LastRefusal {
    fn record(&self, now: Instant) {
        let mut at = self.at.lock();
        *at = Some(now);
        self.may_be_recent.store(true, Relaxed);
    }

    fn is_recent(&self) -> bool {
        if !self.may_be_recent.load(Relaxed) {
            return false;
        }
        let at = self.at.lock();
        let is_recent = at.is_some_and(|at| at.elapsed() < OVERLOADED_FOR);
        self.may_be_recent.store(is_recent, Relaxed);
        is_recent
    }
}

impl OpenCalls {
    pub fn is_overloaded(&self) -> bool {
        self.overload.is_recent()
    }
}

impl Default for OpenCalls {
    fn default() -> Self {
        let places = CallPlaces::new(LEADERLESS_CALLS_MAX);
        let overload = Arc::new(LastRefusal::default());
        let reads = CallGate::new(places.clone(), Arc::clone(&overload));
        Self { reads, writes: CallGate::new(places, Arc::clone(&overload)), overload }
    }
}

impl CallGate {
    fn new(leaderless_places: CallPlaces, overload: Arc<LastRefusal>) -> Self {
        Self(Arc::new(Mutex::new(CallCounts {
            limit: LoadLimit::new(BOUNDS, Instant::now()),
            last_id: 0,
            running: HashSet::default(),
            queued: HashSet::new(),
            leaderless: HashMap::new(),
            leaderless_places,
            by_caller: BTreeMap::new(),
            group: Vec::new(),
            silence: None,
            overload,
        })))
    }

    /// Admits a call, or refuses it with `Overloaded`. Returns `None` for an admitted call of batch priority, which is
    /// not counted because it waits behind all other calls.
    pub fn admit(&self, requester: Requester) -> Result<Option<AdmittedCall<'_>>, Failure> {
        let (Requester { priority, caller }, began) = (requester, Instant::now());
        let counts = &mut *self.0.lock();
        let limit = counts.limit.update(counts.running.len(), began);
        if counts.has_reached(limit, requester) {
            counts.overload.record(began);
            return Err(Failure::Overloaded);
        }
        if !counts.try_pass_stall(priority, began) {
            return Err(Failure::Overloaded);
        }
        if priority == Priority::Batch {
            return Ok(None);
        }
        counts.last_id += 1;
        let id = counts.last_id;
        counts.running.insert(id);
        *counts.by_caller.entry(caller).or_default() += 1;
        Ok(Some(AdmittedCall { gate: self, id, caller, began, code: Code::Cancelled }))
    }

    /// As [`Self::admit`], with a lower limit for a call that has waited unread in its client connection. The measured
    /// latencies do not include that wait, and refusing calls clears the backlog fastest. These extra refusals do not
    /// mark the gateway as overloaded, or the overload would sustain itself.
    pub fn admit_behind(&self, requester: Requester) -> Result<Option<AdmittedCall<'_>>, Failure> {
        let is_full = self.0.lock().has_reached(BEHIND_CALLS_MAX, requester);
        if is_full { Err(Failure::Overloaded) } else { self.admit(requester) }
    }
}

impl CallCounts {
    fn has_reached(&self, limit: usize, requester: Requester) -> bool {
        let callers = &self.by_caller;
        let has_share =
            || callers.get(&requester.caller).is_some_and(|it| it * callers.len() >= limit);
        self.running.len() >= limit && (requester.priority == Priority::Batch || has_share())
    }

    /// Returns false if a call must be refused because of a stall. The adaptive limit cannot handle stalls: it is high
    /// after a healthy period, and only answers lower it.
    fn try_pass_stall(&mut self, priority: Priority, now: Instant) -> bool {
        if self.running.is_empty() {
            self.silence = None;
        }
        if self.running.len() < CALLS_MIN {
            return true;
        }
        let silence = self.silence.get_or_insert(Silence { began: now, probes: 0 });
        let length = now.saturating_duration_since(silence.began);
        if length < STALL_AFTER {
            return true;
        }
        let is_probe = priority != Priority::Batch && PROBE_INTERVAL * silence.probes < length;
        silence.probes += u32::from(is_probe);
        is_probe
    }

    fn record_served(&mut self, latency: Duration, now: Instant) {
        self.group.push(latency);
        if self.group.len() == GROUP_CALLS as usize {
            let (_, quartile, _) = self.group.select_nth_unstable(GROUP_CALLS as usize / 4);
            self.limit.record_answers(GROUP_CALLS, *quartile, now);
            self.group.clear();
        }
    }
}

impl CountedCall {
    pub fn of(call: Option<&AdmittedCall<'_>>) -> Self {
        Self(call.map(|call| (call.gate.clone(), call.id)))
    }

    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Stops counting the call as running while it waits for its turn after a conflict, because it causes no load
    /// meanwhile.
    pub fn enter_queue(self) -> QueuedCall {
        if let Some((gate, id)) = &self.0 {
            let mut counts = gate.0.lock();
            if counts.running.remove(id) {
                counts.queued.insert(*id);
            }
        }
        QueuedCall(self)
    }

    /// Stops counting the call as running for the rest of its life, because it waits for the range to get a leader.
    /// Returns false if the range has used up its share of the places for such calls.
    pub fn try_wait_for_leader(&self, range_id: RangeId) -> bool {
        let Some((gate, id)) = &self.0 else { return true };
        let mut counts = gate.0.lock();
        if counts.running.contains(id) {
            let Some(place) = counts.leaderless_places.take(range_id.get()) else { return false };
            counts.running.remove(id);
            counts.leaderless.insert(*id, place);
        }
        true
    }
}

impl Drop for QueuedCall {
    fn drop(&mut self) {
        let Some((gate, id)) = &self.0.0 else { return };
        let mut counts = gate.0.lock();
        if counts.queued.remove(id) {
            counts.running.insert(*id);
        }
    }
}

impl AdmittedCall<'_> {
    /// Ends the call with its status code. Only the latency of a successful call affects the limit: some errors are
    /// immediate, and others take long without any load.
    pub fn end(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for AdmittedCall<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        let mut counts = self.gate.0.lock();
        // While most calls are queued after conflicts, latencies measure the contention for keys rather than the load,
        // and must not affect the limit.
        let shows_load = counts.queued.len() < counts.running.len();
        if !counts.running.remove(&self.id) {
            counts.queued.remove(&self.id);
            counts.leaderless.remove(&self.id);
        } else if self.code == Code::Ok && shows_load {
            counts.record_served(now - self.began, now);
        }
        match counts.by_caller.get_mut(&self.caller) {
            Some(open) if *open > 1 => *open -= 1,
            _ => drop(counts.by_caller.remove(&self.caller)),
        }
        // A failed condition or a conflict also proves that a node answers, and so ends a stall.
        if matches!(self.code, Code::Ok | Code::FailedPrecondition | Code::Aborted) {
            counts.silence = None;
        }
    }
}

#[cfg(test)]
mod tests;
