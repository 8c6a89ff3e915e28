//! Keeps first attempts from overtaking the losers of conflicts that have waited for long
//! (`docs/internals/contention.md`).
//!
//! A first attempt that commits during a loser's turn sends that loser to the end of the line. In a short line this
//! costs little. In a long one, an unlucky client would go without a commit for many seconds.
//!
//! 1. A key is **crowded** while several losers of this gateway that write it are overdue.
//! 2. A Commit of a crowded key pauses. Meanwhile a loser writes the key, so the Commit loses and joins the line. The
//!    line is ordered by the ids of the attempts, so the pause costs it no place there.
//! 3. Begin does not say which attempt repeats which. So each loser leaves a **ticket** with its keys, which spares one
//!    Commit of those keys the pause.
//! 4. If the tickets of a key pile up, its losers give up, turn to other keys, or commit through other gateways. Pauses
//!    would then leave the key idle, so there are none.
//!
//! Invariant: a Commit is only delayed, briefly and once in each call. So a mistaken ticket or a collision of hashes
//! cannot cause a wrong result.

use parking_lot::Mutex;
use rangedb_gateway_core::transaction::Write;
use rangedb_types::limits::{QUEUED_KEYS_MAX, WaitTime};
use rangedb_types::{Timestamp, planted};
use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A loser is overdue when it has waited this long.
const OVERDUE_AFTER: WaitTime = WaitTime { millis: 500, round_trips: 12 };
/// A key is crowded if this many overdue losers write it. Fewer may be waiting only because of their other keys.
const CROWD: usize = 4;
/// Long enough for a loser to commit.
const PAUSE: WaitTime = WaitTime { millis: 250, round_trips: 6 };
/// As long as the longest turn.
const TICKET_LIFETIME: WaitTime = WaitTime { millis: 1000, round_trips: 12 };
/// A key has one turn at a time, so this many tickets show that its losers do not come back, or run without a turn.
const UNUSED_TICKETS: usize = 3;
/// Beyond this number, the oldest ticket is dropped.
const TICKETS_MAX: usize = 1024;

/// The overdue losers of one gateway, and the tickets of those that run again.
#[derive(Default)]
pub(super) struct CrowdedKeys(Mutex<State>);

#[derive(Default)]
struct State {
    /// The number of overdue losers by the hash of a key. No number is zero.
    overdue: BTreeMap<u64, usize>,
    /// The oldest ticket is first.
    tickets: VecDeque<Ticket>,
    /// As the latest loser has found it.
    round_trip: Duration,
}

struct Ticket {
    keys: WrittenKeys,
    issued_after: Timestamp,
    expires: Instant,
}

/// The hashes of the keys on which a transaction would queue, in key order. Increments are left out, because they
/// rarely lose.
pub(super) struct WrittenKeys(Vec<u64>);

/// Counts a loser as overdue until this guard is dropped.
struct Overdue<'a> {
    state: &'a Mutex<State>,
    keys: &'a WrittenKeys,
}

/// How long a successful Commit may take, if the lost one took `lost` including its pause. A paused Commit is usually
/// refused without a proposal, and so takes only a fraction of that time.
pub(super) fn expected_commit_time(lost: Duration, pause: Option<Duration>) -> Duration {
    pause.map_or(lost, |pause| 8 * lost.saturating_sub(pause))
}

impl WrittenKeys {
    pub(super) fn new(writes: &[Write]) -> Self {
        let listed = if writes.len() < QUEUED_KEYS_MAX { writes } else { &[] };
        let hash = |write: &Write| BuildHasherDefault::<DefaultHasher>::new().hash_one(&write.key);
        Self(listed.iter().filter(|write| !write.is_increment()).map(hash).collect())
    }
}

impl CrowdedKeys {
    /// How long the Commit of attempt `id` must pause; `None` if it may run at once. This may use up a ticket.
    pub(super) fn pause_for(
        &self,
        id: Timestamp,
        keys: &WrittenKeys,
        time_left: Duration,
    ) -> Option<Duration> {
        let mut state = self.0.lock();
        let crowded: Vec<_> = state.crowded(keys).collect();
        let may_run = crowded.is_empty()
            || state.take_ticket(id, &crowded)
            || crowded.iter().any(|key| state.tickets_of(*key) >= UNUSED_TICKETS)
            || planted!("first-attempts-overtake");
        (!may_run).then(|| PAUSE.at(state.round_trip).min(time_left / 8))
    }

    /// Awaits a loser's turn, and counts the loser while it is overdue.
    pub(super) async fn wait<T>(
        &self,
        keys: &WrittenKeys,
        round_trip: Duration,
        turn: impl Future<Output = T>,
    ) -> T {
        self.0.lock().round_trip = round_trip;
        let mut turn = pin!(turn);
        if let Ok(result) = timeout(OVERDUE_AFTER.at(round_trip), &mut turn).await {
            return result;
        }
        let _overdue = Overdue::new(&self.0, keys);
        turn.await
    }

    /// Leaves a ticket for the next attempt of a loser, if it needs one. That attempt's id will be above `issued_after`.
    pub(super) fn leave_ticket(&self, keys: WrittenKeys, issued_after: Timestamp) {
        let mut state = self.0.lock();
        if state.crowded(&keys).next().is_none() {
            return;
        }
        if state.tickets.len() == TICKETS_MAX {
            state.tickets.pop_front();
        }
        let expires = Instant::now() + TICKET_LIFETIME.at(state.round_trip);
        state.tickets.push_back(Ticket { keys, issued_after, expires });
    }
}

impl State {
    fn crowded(&self, keys: &WrittenKeys) -> impl Iterator<Item = u64> {
        let is_crowded = |key: &u64| self.overdue.get(key).is_some_and(|count| *count >= CROWD);
        keys.0.iter().copied().filter(is_crowded)
    }

    /// Only the crowded keys must match, because a new attempt may write others, such as the key of a new order.
    fn take_ticket(&mut self, id: Timestamp, crowded: &[u64]) -> bool {
        let now = Instant::now();
        self.tickets.retain(|ticket| now < ticket.expires);
        let found = self.tickets.iter().rposition(|ticket| {
            id > ticket.issued_after && self.crowded(&ticket.keys).eq(crowded.iter().copied())
        });
        found.and_then(|at| self.tickets.remove(at)).is_some()
    }

    fn tickets_of(&self, key: u64) -> usize {
        self.tickets.iter().filter(|ticket| ticket.keys.0.contains(&key)).count()
    }
}

impl<'a> Overdue<'a> {
    fn new(state: &'a Mutex<State>, keys: &'a WrittenKeys) -> Self {
        let overdue = &mut state.lock().overdue;
        for key in &keys.0 {
            *overdue.entry(*key).or_default() += 1;
        }
        Self { state, keys }
    }
}

impl Drop for Overdue<'_> {
    fn drop(&mut self) {
        let overdue = &mut self.state.lock().overdue;
        for key in &self.keys.0 {
            if let Some(count @ 2..) = overdue.remove(key) {
                overdue.insert(*key, count - 1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use futures::future::{join_all, pending};
    use rangedb_gateway_core::transaction::WriteOp;
    use tokio::time::advance;

    const ROUND_TRIP: Duration = Duration::from_millis(100);

    fn keys(names: &'static str) -> WrittenKeys {
        let write =
            |key: &'static str| Write { key: key.into(), write_op: WriteOp::Delete, ttl_ms: 0 };
        WrittenKeys::new(&names.split(' ').map(write).collect::<Vec<_>>())
    }

    fn pauses(crowded: &CrowdedKeys, names: &'static str) -> bool {
        crowded.pause_for(Timestamp(2), &keys(names), Duration::MAX).is_some()
    }

    /// Losers that are overdue, and wait until the result is dropped.
    async fn overdue(crowded: &CrowdedKeys, losers: &[&'static str]) -> impl Sized {
        let mut waits =
            join_all(losers.iter().map(|it| async move {
                crowded.wait(&keys(it), ROUND_TRIP, pending::<()>()).await
            }));
        assert!((&mut waits).now_or_never().is_none());
        assert!(crowded.0.lock().overdue.is_empty());
        assert!(timeout(2 * OVERDUE_AFTER.at(ROUND_TRIP), &mut waits).await.is_err());
        waits
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_pauses_only_while_several_losers_of_its_key_are_overdue() {
        let crowded = CrowdedKeys::default();
        let losers = overdue(&crowded, &["a b", "a b", "a b", "a c"]).await;
        assert_eq!(
            ["a", "a z", "b", "z"].map(|it| pauses(&crowded, it)),
            [true, true, false, false]
        );
        let pause = PAUSE.at(ROUND_TRIP);
        assert_eq!(crowded.pause_for(Timestamp(2), &keys("a"), pause), Some(pause / 8));
        drop(losers);
        assert!(!pauses(&crowded, "a") && crowded.0.lock().overdue.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_ticket_spares_one_commit_of_its_crowded_keys_until_it_expires() {
        let crowded = CrowdedKeys::default();
        let _losers = overdue(&crowded, &["a b"; CROWD]).await;
        crowded.leave_ticket(keys("a order/1"), Timestamp(1));
        assert_eq!(["a b", "a order/2", "a"].map(|it| pauses(&crowded, it)), [true, false, true]);
        crowded.leave_ticket(keys("a"), Timestamp(1));
        advance(TICKET_LIFETIME.at(ROUND_TRIP)).await;
        assert!(pauses(&crowded, "a"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_ticket_is_not_for_an_earlier_attempt_nor_for_one_of_fewer_crowded_keys() {
        let crowded = CrowdedKeys::default();
        let _losers = overdue(&crowded, &["a b"; CROWD]).await;
        crowded.leave_ticket(keys("a"), Timestamp(2));
        crowded.leave_ticket(keys("a b"), Timestamp(1));
        assert!(pauses(&crowded, "a"));
    }

    #[tokio::test(start_paused = true)]
    async fn unused_tickets_are_limited_and_end_the_pauses_of_their_keys() {
        let crowded = CrowdedKeys::default();
        let _losers = overdue(&crowded, &["a b"; CROWD]).await;
        for tickets in 0..=TICKETS_MAX {
            assert_eq!(pauses(&crowded, "a b"), tickets < UNUSED_TICKETS);
            crowded.leave_ticket(keys("a"), Timestamp(1));
        }
        assert_eq!(crowded.0.lock().tickets.len(), TICKETS_MAX);
        assert!(pauses(&crowded, "b"));
    }
}
