//! The table of everything that waits for keys on the leader of a range (`docs/internals/contention.md`).
//!
//! A waiter joins the queues of its keys, checks its condition, and sleeps until it is woken or its time is over. It is
//! woken when it becomes the head of a queue, and as the head when a step on that key has ended. A wake-up that comes
//! between the check and the sleep is kept.
//!
//! Invariants: no result depends on the table, so it may be lost at any time; every wait has a time limit; while the
//! table is empty, a request only reads one flag.

mod losers;
mod owners;
mod queues;
#[cfg(test)]
mod tests;

pub use owners::ReservedSpans;
pub use queues::WaitKind;

use crate::execution::latch::Scope;
use bytes::Bytes;
use owners::Owners;
use parking_lot::Mutex;
use queues::{EntryId, KINDS, Queues};
use rangedb_host::boxed;
use rangedb_mvcc::record::LockRecord;
use rangedb_mvcc::{BudgetShare, Mutation, NodeBudget};
use rangedb_types::limits::WaitTime;
use rangedb_types::{RequestId, Span, Timestamp, planted};
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// How long a finished request keeps its place for the next request of the same call. Between the two, the gateway checks
/// the status of the intent's transaction, which takes two timestamps and may wait for a renewal. It may then resolve the
/// intent, and its client may have to repeat the call.
pub const HANDOVER_TIME: WaitTime = WaitTime { millis: 300, round_trips: 18 };

/// The waiters and reservations of one range. Clones share them.
#[derive(Clone)]
pub struct WaitTable(Arc<Shared>);

struct Shared {
    /// True if there is any `content`. Only changed under its lock.
    is_used: AtomicBool,
    content: Mutex<Option<Box<Content>>>,
    /// Each kind of waiter has a share of its own, so that it cannot displace the others.
    queue_shares: [BudgetShare; KINDS],
    owner_share: BudgetShare,
}

#[derive(Default)]
struct Content {
    queues: Queues,
    owners: Owners,
}

/// Keeps a waiter in the table, unless a later step of its transaction replaces it.
pub struct WaitGuard {
    table: WaitTable,
    id: EntryId,
    woken: Arc<Notify>,
}

impl WaitTable {
    pub fn new(budget: &NodeBudget) -> Self {
        Self(Arc::new(Shared {
            is_used: AtomicBool::new(false),
            content: Mutex::default(),
            queue_shares: std::array::from_fn(|_| budget.share()),
            owner_share: budget.share(),
        }))
    }

    /// Joins the queues of the keys; `None` if the table is full.
    pub fn join(&self, kind: WaitKind, id: Timestamp, keys: &[Bytes]) -> Option<WaitGuard> {
        self.join_ranked(kind, id, id, keys)
    }

    /// As [`Self::join`], for the lost attempt `id` of a transaction that first began at `first_id`.
    pub fn join_losers(
        &self,
        id: Timestamp,
        first_id: Timestamp,
        keys: &[Bytes],
    ) -> Option<WaitGuard> {
        self.join_ranked(WaitKind::Loser, id, first_id, keys)
    }

    fn join_ranked(
        &self,
        kind: WaitKind,
        id: Timestamp,
        first_id: Timestamp,
        keys: &[Bytes],
    ) -> Option<WaitGuard> {
        let bytes_max = self.0.queue_shares[kind as usize].allowance();
        self.change(|it| it.queues.join(kind, id, first_id, keys, bytes_max))
            .map(|joined| self.guard(joined))
    }

    /// The oldest of the transactions that are first in the queues of these keys.
    pub fn first(&self, kind: WaitKind, keys: &[Bytes]) -> Option<Timestamp> {
        self.if_used(|it| it.queues.heads(kind, keys).map(|head| head.transaction).min())
    }

    /// Wakes the waiters of these keys, whose intents a step may have removed.
    pub fn wake(&self, scope: &Scope) {
        self.if_used(|it| it.queues.wake(scope));
    }

    /// Ends the waits for locks of a transaction that was chosen as the victim of a deadlock.
    pub fn abort(&self, victim: Timestamp, cycle: &[Timestamp]) {
        self.if_used(|it| it.queues.abort(victim, cycle));
    }

    /// Keeps new intents off a key for `time`, or until the next attempt of the write calls [`Self::end_claim`].
    pub fn claim(&self, write: RequestId, key: &Bytes, time: Duration) {
        if let Some(place) = self.join(WaitKind::Claim, claim_id(write), slice::from_ref(key)) {
            tokio::spawn(boxed(async move { place.stay(Instant::now() + time).await }));
        }
    }

    /// True if a waiter of these kinds can take the key. None can while it is reserved.
    pub fn is_awaited(&self, key: &Bytes, kinds: &[WaitKind]) -> bool {
        let keys = slice::from_ref(key);
        self.if_used(|it| {
            kinds.iter().any(|kind| it.queues.heads(*kind, keys).next().is_some())
                && it.owners.holder_of(keys, Instant::now()).is_none()
        })
    }

    /// The write must have queued for its latch, so that the waiters that this wakes come after it.
    pub fn end_claim(&self, write: RequestId) {
        self.if_used(|it| it.queues.leave(WaitKind::Claim, claim_id(write)));
    }

    /// Keeps the place of a loser that runs again, until one of its keys gets a version or `length` has passed. With a
    /// length of zero, the loser leaves at once.
    pub async fn take_turn(&self, id: Timestamp, length: Duration) {
        if length.is_zero() {
            return self.change(|it| it.queues.leave(WaitKind::Loser, id));
        }
        let Some((joined, unused)) = self.change(|it| it.queues.begin_turn(id)) else { return };
        let turn = self.guard(joined);
        // Losers may give up, pause, or write other keys next. So each unused turn shortens the following ones, and a
        // queue of n such losers ends after about ln n whole turns.
        turn.stay(Instant::now() + length / unused.saturating_add(1)).await;
        self.change(|it| it.queues.end_turn(turn.id, true));
    }

    /// Ends the turns on the keys to which these mutations add a version. `is_resolution`: they only commit intents.
    pub fn record_proposal(&self, mutations: &[Mutation], is_resolution: bool) {
        self.if_used(|it| it.queues.record_proposal(mutations, is_resolution));
    }

    /// Reserves spans for a transaction, waiting behind overlapping reservations, or updates its existing reservation.
    ///
    /// Returns false if the reservation has already ended, the table is full, or the wait lasts to `until`. The future
    /// must not be dropped early.
    pub async fn reserve(&self, wanted: &ReservedSpans, until: Instant) -> bool {
        // Owners wait for spans, so they all observe the empty key, which no request can write.
        let Some(waiter) = self.join(WaitKind::Observer, wanted.id, &[Bytes::new()]) else {
            return false;
        };
        loop {
            let bytes_max = self.0.owner_share.allowance();
            match self.change(|it| it.owners.try_reserve(wanted, Instant::now(), bytes_max)) {
                Ok(false) => return false,
                Ok(true) => {
                    self.change(|it| {
                        for id in &wanted.admitted {
                            it.queues.wake_transaction(WaitKind::Lock, *id);
                        }
                    });
                    return true;
                }
                Err(_) if Instant::now() >= until => break,
                Err(next_check) => waiter.wait(next_check.min(until)).await,
            };
        }
        self.release(wanted.id);
        false
    }

    /// Ends a reservation.
    pub fn release(&self, id: Timestamp) {
        self.change(|it| {
            let Some(spans) = it.owners.release(id, Instant::now()) else { return };
            spans.iter().for_each(|span| it.queues.wake_span(span));
            for next in it.owners.blocked_by(id) {
                it.queues.wake_transaction(WaitKind::Observer, next);
            }
        });
    }

    /// Frees the memory of reservations that have ended. True if others are left.
    pub fn trim(&self) -> bool {
        self.if_used(|it| {
            it.owners.remove_ended(Instant::now());
            !it.owners.is_empty()
        })
    }

    /// True if a write must be refused because `excludes` returns true for a reservation that is currently held. `span`
    /// returns a span with all keys of that write.
    pub fn refuses(
        &self,
        excludes: impl Fn(&ReservedSpans) -> bool,
        span: impl Fn() -> Span,
    ) -> bool {
        self.if_used(|it| it.owners.refuse(excludes, span, Instant::now()))
    }

    fn guard(&self, (id, woken): (EntryId, Arc<Notify>)) -> WaitGuard {
        WaitGuard { table: self.clone(), id, woken }
    }

    fn if_used<T: Default>(&self, change: impl FnOnce(&mut Content) -> T) -> T {
        if self.0.is_used.load(Ordering::Relaxed) { self.change(change) } else { T::default() }
    }

    fn change<T>(&self, change: impl FnOnce(&mut Content) -> T) -> T {
        let mut content = self.0.content.lock();
        let changed: &mut Content = content.get_or_insert_default();
        let result = change(changed);
        for (share, bytes) in self.0.queue_shares.iter().zip(changed.queues.bytes) {
            share.set(bytes);
        }
        self.0.owner_share.set(changed.owners.bytes());
        content.take_if(|it| it.queues.guards == 0 && it.owners.is_empty());
        self.0.is_used.store(content.is_some(), Ordering::Relaxed);
        result
    }
}

/// Two writes with the same half of their ids would share a claim, which only costs one of them its turn.
const fn claim_id(write: RequestId) -> Timestamp {
    Timestamp(write.0 as u64)
}

impl WaitGuard {
    /// Sleeps until the waiter is woken. False if the time is over.
    pub async fn wait(&self, until: Instant) -> bool {
        Instant::now() < until && timeout_at(until, self.woken.notified()).await.is_ok()
    }

    /// Keeps the place until the waiter is replaced, its turn ends, or the time is over.
    pub async fn stay(&self, until: Instant) {
        while self.is_queued() && self.wait(until).await {}
    }

    pub fn is_queued(&self) -> bool {
        self.table.change(|it| it.queues.entries.contains_key(&self.id))
    }

    /// A transaction that is first in one of this waiter's queues, or has reserved a key of this loser.
    pub fn ahead(&self) -> Option<Timestamp> {
        self.table.change(|Content { queues, owners }| {
            let keys = &queues.entries.get(&self.id)?.keys;
            let head = queues.heads(self.id.kind, keys).find(|head| *head != self.id);
            let head = head.map(|head| head.transaction);
            let reserved = owners.holder_of(keys, Instant::now());
            match self.id.kind {
                WaitKind::Loser if planted!("losers-do-not-wait") => None,
                WaitKind::Loser => head.or(reserved.map(|it| it.id)),
                // The locks ahead wait for the reservation, which waits for the transactions that it admits.
                _ if reserved.is_some_and(|it| it.admitted.contains(&self.id.transaction)) => None,
                _ => head,
            }
        })
    }

    /// The intent that the waiters for a lock have last `found` on its key. Its transaction may have ended since.
    pub fn holder(&self, key: &[u8], found: Option<Box<LockRecord>>) -> Option<Box<LockRecord>> {
        self.table.change(|it| {
            let holder = &mut it.queues.by_key.get_mut(key)?.holder;
            *holder = found.or(holder.take());
            holder.clone()
        })
    }

    /// The cycle of the deadlock, if this transaction was chosen as its victim.
    pub fn deadlock(&self) -> Option<Vec<Timestamp>> {
        self.table.change(|it| it.queues.entries.get(&self.id)?.deadlock.clone())
    }
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        self.table.change(|it| {
            it.queues.remove(self.id);
            it.queues.guards -= 1;
        });
    }
}
