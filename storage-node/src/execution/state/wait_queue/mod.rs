//! The wait queue of a range, in which transactions that have lost a conflict take turns (`docs/internals/contention.md`).
//!
//! If all losers of a hot key ran again at once, all but one would lose again, and their attempts would use up the
//! cluster. So each takes a place here, and runs again when its place is first. There are two kinds of places:
//!
//! * The place of a **loser** covers a few keys, and delays only other losers. First attempts never wait for it.
//! * The place of an **owner** is a reservation. It covers spans, goes ahead of all losers, and refuses other writes.
//!
//! For example, transactions 7, 8 and 9 lose against a commit of key `a`. Transaction 7 is first, and begins its turn.
//! The next version of `a`, from any writer, ends that turn and lets 8 begin. So each commit releases one loser.
//!
//! Invariants: no result depends on the queue, so it may be lost at any time. Every place ends by a time limit.

mod losers;
mod owners;
#[cfg(test)]
mod tests;

pub use owners::ReservedSpans;

use bytes::Bytes;
use losers::{Losers, Signals};
use owners::Owners;
use parking_lot::Mutex;
use rangedb_mvcc::Mutation;
use rangedb_types::{Span, Timestamp};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

/// How often a loser checks for events without a notification: an expired reservation, and a lost leadership.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The losers and reservations of one range.
#[derive(Default)]
pub struct WaitQueue {
    /// False while the queue is empty, so that writes need not lock `places`. Only changed under that lock.
    is_used: AtomicBool,
    /// `None` while the queue is empty, because most ranges never have a conflict.
    places: Mutex<Option<Box<Places>>>,
    owner_left: Notify,
}

#[derive(Default)]
struct Places {
    losers: Losers,
    owners: Owners,
}

/// The place of a loser before its turn. Dropping it leaves the queue, unless the turn has begun.
pub struct WaitingLoser<'a> {
    queue: &'a WaitQueue,
    id: Timestamp,
    signals: Arc<Signals>,
}

impl WaitQueue {
    /// Adds a loser, whose id is that of its lost attempt. `None` if the queue is full, or has that id already.
    pub fn join(&self, id: Timestamp, keys: Vec<Bytes>) -> Option<WaitingLoser<'_>> {
        let signals = self.change(|places| places.losers.insert(id, keys))?;
        Some(WaitingLoser { queue: self, id, signals })
    }

    /// Keeps the place of a loser that runs again, until one of its keys gets a version or `length` has passed. With a
    /// length of zero, the loser leaves at once. The future must not be dropped early.
    pub async fn take_turn(&self, id: Timestamp, length: Duration) {
        let mut is_unused = false;
        if !length.is_zero()
            && let Some((signals, length)) = self.change(|it| it.losers.begin_turn(id, length))
        {
            is_unused = timeout(length, signals.ended.cancelled()).await.is_err();
        }
        self.change(|places| places.losers.remove(id, is_unused));
    }

    /// Ends the turns on the keys to which these mutations add a version. `is_resolution`: they only commit intents.
    pub fn record_proposal(&self, mutations: &[Mutation], is_resolution: bool) {
        if self.is_used.load(Ordering::Relaxed) {
            self.change(|places| places.losers.record_proposal(mutations, is_resolution));
        }
    }

    /// Reserves spans for a transaction, waiting behind overlapping reservations, or updates its existing reservation.
    ///
    /// Returns false if the reservation has already ended, the queue is full, or the wait lasts to `until`. The future
    /// must not be dropped early.
    pub async fn reserve(&self, wanted: &ReservedSpans, until: Instant) -> bool {
        loop {
            let (owner_left, now) = (self.owner_left.notified(), Instant::now());
            let next_check = match self.change(|it| it.owners.try_reserve(wanted, now)) {
                Ok(is_held) => return is_held,
                Err(_) if now >= until => break,
                Err(next_check) => next_check,
            };
            let _elapsed = timeout_at(next_check.min(until), owner_left).await;
        }
        self.release(wanted.id);
        false
    }

    /// Ends a reservation.
    pub fn release(&self, id: Timestamp) {
        self.change(|places| {
            if let Some(reserved) = places.owners.release(id, Instant::now()) {
                places.losers.wake_first_in(&reserved);
            }
        });
        self.owner_left.notify_waiters();
    }

    /// True if a write must be refused because `excludes` returns true for a reservation that is currently held. `span`
    /// returns a span with all keys of that write.
    pub fn refuses(
        &self,
        excludes: impl Fn(&ReservedSpans) -> bool,
        span: impl Fn() -> Span,
    ) -> bool {
        self.is_used.load(Ordering::Relaxed)
            && self.change(|places| places.owners.refuse(excludes, span, Instant::now()))
    }

    fn change<T>(&self, change: impl FnOnce(&mut Places) -> T) -> T {
        let mut places = self.places.lock();
        let result = change(places.get_or_insert_default());
        places.take_if(|it| it.losers.is_empty() && it.owners.is_empty());
        self.is_used.store(places.is_some(), Ordering::Relaxed);
        result
    }
}

impl WaitingLoser<'_> {
    /// Waits until no other transaction or reservation is ahead of this transaction on any of its keys, or until it has
    /// left the queue. Fails if `check_leadership` does.
    pub async fn wait_until_first<E>(
        &self,
        mut check_leadership: impl FnMut() -> Result<(), E>,
    ) -> Result<(), E> {
        let must_wait = |Places { losers, owners }: &mut Places| {
            let now = Instant::now();
            losers.must_wait(self.id, |key| owners.is_reserved(key, now))
        };
        while self.queue.change(must_wait) {
            let _elapsed = timeout(CHECK_INTERVAL, self.signals.woken.notified()).await;
            check_leadership()?;
        }
        Ok(())
    }

    /// Resolves when the place has left the queue.
    pub async fn ended(&self) {
        self.signals.ended.cancelled().await;
    }
}

impl Drop for WaitingLoser<'_> {
    fn drop(&mut self) {
        if !self.signals.ended.is_cancelled() {
            self.queue.change(|places| places.losers.remove_unless_in_turn(self.id));
        }
    }
}
