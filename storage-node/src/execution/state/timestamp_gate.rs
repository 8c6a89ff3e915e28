//! Orders reads and writes of one range by timestamp, on its leader.
//!
//! A write may get a timestamp only if no read at or above it has been served. A read at T may start only when no write
//! at or below T is in flight. Both decisions are made under one lock. A get or scan may start earlier, once the latches
//! show that none of these writes has one of its keys.
//!
//! **A new term begins with an empty state.** A leader fetches timestamps only while it leads, so every timestamp of a
//! term was allocated after that leadership began. Every read of an earlier term was confirmed, by lease or quorum,
//! before this leadership began, and its timestamp is older still. Every write of an earlier term is either applied (a
//! leadership begins when the first entry of its term is applied) or never will be.
//!
//! **The lookup floor.** Another attempt of a write may have been applied by an earlier leader or, before a merge, by
//! the right range. This node's memory does not show that, so a write whose `seen_version` is below the floor searches
//! the engine. The floor belongs to one leadership and one version of the range's bounds. It is the timestamp of the
//! first write under them; until then every write searches. That timestamp was fetched after the leader had applied
//! everything before it, so it is above the `seen_version` of every write that others have applied.

use super::WriteFloor;
use futures::future::{FutureExt as _, Shared};
use parking_lot::Mutex;
use rangedb_multiraft::store::Leadership;
use rangedb_types::{RangeId, Timestamp, invariant};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long [`TimestampGate::reads_overtake_writes`] stays true, in the oracle's time: long enough for the overtaken
/// write to fetch another timestamp.
const OVERTAKEN_TIME: Duration = Duration::from_secs(5);

/// Resolves when the writes below a read have ended, or with an error when the term has.
type WritesEnded = Shared<oneshot::Receiver<()>>;

/// The served reads and the writes in flight of one range, in its current term.
pub struct TimestampGate {
    range_id: RangeId,
    floor: Arc<WriteFloor>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    term: u64,
    /// The largest timestamp at which a read was admitted in this term.
    max_read_ts: Timestamp,
    /// The read timestamp that most recently forced a write to fetch a newer timestamp.
    overtaken_at: Option<Timestamp>,
    /// Decides which writes must search for an applied attempt of the same request. Until the first write under a
    /// leadership or under new bounds sets it, all writes must search.
    lookup_floor: Option<LookupFloor>,
    /// The timestamps of writes in flight, and how many writes share each.
    in_flight: BTreeMap<Timestamp, usize>,
    /// The reads that wait, by the last write below them. Such reads share one signal, so their number needs no limit
    /// besides that of the requests in progress.
    waiting_reads: BTreeMap<Timestamp, (oneshot::Sender<()>, WritesEnded)>,
    /// True if the range was reported to the [`WriteFloor`] as written, so further writes need not report it.
    is_reported: bool,
}

/// A write whose `seen_version` is below this floor must search for another attempt of the same request.
struct LookupFloor {
    /// The range's `epoch.version` when the floor was set.
    bounds_version: u64,
    at: Timestamp,
}

/// Why a read or write was not admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimestampGateError {
    /// A read was served at or above the timestamp: the write needs a newer one.
    BelowServedRead,
    /// A newer term has begun.
    StaleTerm,
}

impl State {
    /// Resets the gate's state if `term` is a newer Raft term. Returns false if a later term has already begun.
    fn enter_term(&mut self, term: u64) -> bool {
        if term > self.term {
            // Dropping the senders ends the waiting reads with an error.
            *self = Self { term, ..Self::default() };
        }
        term == self.term
    }
}

impl TimestampGate {
    pub fn new(range_id: RangeId, floor: Arc<WriteFloor>) -> Self {
        Self { range_id, floor, state: Mutex::default() }
    }

    /// Admits a write with this timestamp. It is in flight until the returned value is dropped.
    pub fn begin_write(
        self: &Arc<Self>,
        term: u64,
        version: Timestamp,
    ) -> Result<InFlightWrite, TimestampGateError> {
        let mut state = self.state.lock();
        if !state.enter_term(term) {
            return Err(TimestampGateError::StaleTerm);
        }
        if !std::mem::replace(&mut state.is_reported, true) {
            self.floor.report(self.range_id);
        }
        if version <= state.max_read_ts {
            state.overtaken_at = Some(state.max_read_ts);
        }
        if version <= state.max_read_ts.max(self.floor.get()) {
            return Err(TimestampGateError::BelowServedRead);
        }
        *state.in_flight.entry(version).or_default() += 1;
        drop(state);
        Ok(InFlightWrite { gate: Arc::clone(self), term, version })
    }

    /// True if a write was refused because of a read shortly before `version`. Timestamps may reach this node faster
    /// through gateways than from the oracle, and a stream of such reads would refuse every timestamp of a write. So a read
    /// must then wait until the node itself has received its version from the oracle.
    pub fn reads_overtake_writes(&self, version: Timestamp) -> bool {
        self.state.lock().overtaken_at.is_some_and(|at| version.since(at) < OVERTAKEN_TIME)
    }

    /// Admits a read at `version`: from now on no write gets a timestamp at or below it. If the read has to wait,
    /// it may start when the result resolves.
    pub fn begin_read(
        &self,
        term: u64,
        version: Timestamp,
    ) -> Result<Option<WritesEnded>, TimestampGateError> {
        let mut state = self.state.lock();
        if !state.enter_term(term) {
            return Err(TimestampGateError::StaleTerm);
        }
        state.max_read_ts = state.max_read_ts.max(version);
        let Some((&last, _)) = state.in_flight.range(..=version).next_back() else {
            return Ok(None);
        };
        let (_, ended) = state.waiting_reads.entry(last).or_insert_with(|| {
            let (wake, woken) = oneshot::channel();
            (wake, woken.shared())
        });
        Ok(Some(ended.clone()))
    }

    /// Closes a timestamp: from now on no write gets one at or below `version`. False if such a write is still in
    /// flight, or if the term is over.
    pub fn close(&self, term: u64, version: Timestamp) -> bool {
        let mut state = self.state.lock();
        if !state.enter_term(term) {
            return false;
        }
        state.max_read_ts = state.max_read_ts.max(version);
        state.in_flight.first_key_value().is_none_or(|(first, _)| *first > version)
    }

    /// Asserts that no write of this term at or below `version` is in flight or can begin, unless the term is over.
    pub fn assert_closed(&self, term: u64, version: Timestamp) {
        let state = self.state.lock();
        let is_closed =
            version <= state.max_read_ts && state.in_flight.range(..=version).next().is_none();
        invariant!(is_closed || state.term > term, "a history is read at a closed version");
    }

    /// True if no write is in flight. In that case the next write reports the range to the [`WriteFloor`] again.
    pub fn settle(&self) -> bool {
        let mut state = self.state.lock();
        state.is_reported = !state.in_flight.is_empty();
        !state.is_reported
    }

    /// True if a write with this `seen_version` may have been applied before this leadership.
    pub fn needs_lookup(&self, leadership: Leadership, seen_version: Timestamp) -> bool {
        let state = self.state.lock();
        let floor = state.lookup_floor.as_ref().filter(|floor| {
            state.term == leadership.term && floor.bounds_version == leadership.epoch.version
        });
        floor.is_none_or(|floor| seen_version < floor.at)
    }

    /// Sets the lookup floor, unless the leadership has one. `version` must have been fetched under that leadership.
    pub fn init_lookup_floor(&self, leadership: Leadership, version: Timestamp) {
        let mut state = self.state.lock();
        if !state.enter_term(leadership.term) {
            return;
        }
        let bounds_version = leadership.epoch.version;
        if state.lookup_floor.as_ref().is_none_or(|floor| floor.bounds_version < bounds_version) {
            state.lookup_floor = Some(LookupFloor { bounds_version, at: version });
        }
    }

    /// The number of writes in flight.
    #[cfg(test)]
    pub fn in_flight(&self) -> usize {
        self.state.lock().in_flight.values().sum()
    }

    fn end_write(&self, term: u64, version: Timestamp) {
        let mut state = self.state.lock();
        if state.term != term {
            return;
        }
        let count = state.in_flight.entry(version).or_default();
        invariant!(*count > 0, "a write stays in flight until it ends or its term does");
        *count -= 1;
        if *count == 0 {
            state.in_flight.remove(&version);
        }
        let first = state.in_flight.first_key_value().map(|(version, _)| *version);
        let mut freed = Vec::new();
        while let Some(reads) = state.waiting_reads.first_entry()
            && first.is_none_or(|first| first > *reads.key())
        {
            freed.push(reads.remove());
        }
        drop(state);
        for (wake, _) in freed {
            // The reads may have timed out; the send error is ignored.
            let _ = wake.send(());
        }
    }
}

/// A write in flight. It belongs to the proposal, not to the caller, and is dropped only when the outcome is settled at
/// this leader.
pub struct InFlightWrite {
    gate: Arc<TimestampGate>,
    term: u64,
    version: Timestamp,
}

impl InFlightWrite {
    /// The commit timestamp of the write.
    pub const fn version(&self) -> Timestamp {
        self.version
    }
}

impl Drop for InFlightWrite {
    fn drop(&mut self) {
        self.gate.end_write(self.term, self.version);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::Epoch;

    const TERM: u64 = 7;

    fn at(version: u64) -> Timestamp {
        Timestamp(version)
    }

    fn gate() -> Arc<TimestampGate> {
        Arc::new(TimestampGate::new(RangeId(1), Arc::default()))
    }

    #[test]
    fn a_write_is_reported_to_the_floor_or_lies_above_it() {
        let gate = gate();
        let write = gate.begin_write(TERM, at(5)).unwrap();
        assert_eq!(gate.floor.raise(at(10)), [RangeId(1)]);
        assert_eq!(gate.begin_write(TERM, at(10)).err(), Some(TimestampGateError::BelowServedRead));
        assert!(!gate.settle());
        drop(write);
        assert!(gate.settle() && gate.floor.raise(at(20)).is_empty());
        drop(gate.begin_write(TERM, at(21)).unwrap());
        assert_eq!(gate.floor.raise(at(30)), [RangeId(1)]);
    }

    #[test]
    fn a_write_gets_a_timestamp_above_every_served_read() {
        let gate = gate();
        assert!(matches!(gate.begin_read(TERM, at(10)), Ok(None)));
        assert_eq!(gate.begin_write(TERM, at(10)).err(), Some(TimestampGateError::BelowServedRead));
        assert_eq!(gate.begin_write(TERM, at(11)).expect("above").version(), at(11));
        assert_eq!(gate.in_flight(), 0);
    }

    #[test]
    fn a_read_waits_for_every_write_at_or_below_it() {
        let gate = gate();
        let (five, also_five, nine) = (
            gate.begin_write(TERM, at(5)).unwrap(),
            gate.begin_write(TERM, at(5)).unwrap(),
            gate.begin_write(TERM, at(9)).unwrap(),
        );
        assert!(matches!(gate.begin_read(TERM, at(4)), Ok(None)));
        let Ok(Some(read)) = gate.begin_read(TERM, at(8)) else {
            panic!("a write at 5 is in flight")
        };
        drop(five);
        assert!(read.clone().now_or_never().is_none());
        drop(also_five);
        assert_eq!(read.now_or_never(), Some(Ok(())));
        drop(nine);
    }

    #[test]
    fn any_number_of_reads_wait_with_one_entry_for_each_write() {
        let gate = gate();
        let [early, late] = [5, 10_000].map(|it| gate.begin_write(TERM, at(it)).unwrap());
        let reads: Vec<_> =
            (5..20_000).map(|it| gate.begin_read(TERM, at(it)).unwrap().unwrap()).collect();
        assert_eq!(gate.state.lock().waiting_reads.len(), 2);
        let started = || reads.iter().filter_map(|read| read.clone().now_or_never()).count();
        drop(late);
        assert_eq!(started(), 0, "all of them are above the early write too");
        drop(early);
        assert_eq!(started(), reads.len());
        assert!(gate.state.lock().waiting_reads.is_empty());
    }

    #[test]
    fn a_closed_timestamp_stays_closed_and_waits_for_writes_in_flight() {
        let gate = gate();
        let five = gate.begin_write(TERM, at(5)).unwrap();
        assert!(gate.close(TERM, at(4)) && !gate.close(TERM, at(5)));
        drop(five);
        assert!(gate.close(TERM, at(5)));
        assert_eq!(gate.begin_write(TERM, at(5)).err(), Some(TimestampGateError::BelowServedRead));
        assert!(gate.close(TERM + 1, at(1)) && !gate.close(TERM, at(9)), "the term is over");
    }

    #[test]
    fn a_new_term_drops_the_old_state_and_fails_waiting_reads() {
        let gate = gate();
        let old = gate.begin_write(TERM, at(5)).unwrap();
        let Ok(Some(read)) = gate.begin_read(TERM, at(100)) else {
            panic!("a write at 5 is in flight")
        };
        let new = gate.begin_write(TERM + 1, at(50)).unwrap();
        assert!(matches!(read.now_or_never(), Some(Err(_))));
        assert_eq!(gate.begin_write(TERM, at(200)).err(), Some(TimestampGateError::StaleTerm));
        drop(old);
        assert_eq!(gate.in_flight(), 1, "the end of an old write does not change the new term");
        drop(new);
    }

    #[test]
    fn a_write_from_before_the_leadership_is_looked_up() {
        let gate = gate();
        let under = |term, version| Leadership { term, epoch: Epoch { version, conf_version: 1 } };
        let now = under(TERM, 3);
        assert!(gate.needs_lookup(now, at(1_000)), "the floor is unknown");
        gate.init_lookup_floor(now, at(100));
        assert!(gate.needs_lookup(now, at(99)) && !gate.needs_lookup(now, at(100)));
        gate.init_lookup_floor(now, at(200));
        assert!(!gate.needs_lookup(now, at(150)), "only the first write sets it");
        for next in [under(TERM, 4), under(TERM + 1, 4)] {
            assert!(gate.needs_lookup(next, at(1_000)), "{next:?}");
            gate.init_lookup_floor(next, at(300));
            gate.init_lookup_floor(now, at(1_000));
            assert!(gate.needs_lookup(next, at(299)) && !gate.needs_lookup(next, at(300)));
        }
    }

    #[test]
    #[should_panic(expected = "broken invariant: a history is read at a closed version")]
    fn a_history_that_does_not_wait_for_a_write_breaks_an_invariant() {
        let gate = gate();
        let _write = gate.begin_write(TERM, at(5)).unwrap();
        let _not_awaited = gate.begin_read(TERM, at(5)).unwrap();
        gate.assert_closed(TERM, at(5));
    }
}
