//! The transactions that wait for locked keys, in order of arrival.
//!
//! The range's leader keeps one queue in memory for each key that transactions wait for.
//!
//! Invariants: only the transaction at the head of a queue tries to lock the key; a transaction leaves the queue when
//! its last guard is dropped, and until then its next call takes over the same position; a key without waiting
//! transactions has no queue.

use crate::execution::latch::Scope;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_host::boxed;
use rangedb_mvcc::record::LockRecord;
use rangedb_types::Timestamp;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;

/// Maximum number of transactions that wait in one range.
pub const WAITING_MAX: usize = 10_000;

/// The queues of pessimistic transactions that wait for the keys of one range.
#[derive(Clone, Default)]
pub struct LockWaitQueues {
    queues: Arc<Mutex<Queues>>,
}

#[derive(Default)]
struct Queues {
    keys: HashMap<Bytes, VecDeque<Arc<Waiter>>>,
    /// For each key with a queue, the intent that was last found on the key.
    holders: HashMap<Bytes, Box<LockRecord>>,
    count: usize,
}

struct Waiter {
    transaction: Timestamp,
    /// Notified when the head of the queue changes, the key is released, or the transaction is aborted.
    notified: Notify,
    deadlock: Mutex<Option<Vec<Timestamp>>>,
    /// The number of the transaction's calls that hold this position. A finished call keeps the position for a while,
    /// so that the next call can take it over.
    calls: AtomicUsize,
    /// Notified when a further call takes this position.
    taken_over: Notify,
}

/// The position of a transaction in the queue of a key.
pub struct LockWaitGuard {
    key: Bytes,
    waiter: Arc<Waiter>,
    queues: Arc<Mutex<Queues>>,
}

impl LockWaitQueues {
    /// Adds a transaction at the end of a key's queue, or returns the position it already has; `None` if too many
    /// transactions wait.
    pub fn enqueue(&self, key: &Bytes, transaction: Timestamp) -> Option<LockWaitGuard> {
        let mut queues = self.queues.lock();
        let mut known = queues.keys.get(key).into_iter().flatten();
        if let Some(waiter) = known.find(|waiter| waiter.transaction == transaction) {
            waiter.calls.fetch_add(1, Ordering::Relaxed);
            waiter.taken_over.notify_one();
            let (waiter, queues) = (Arc::clone(waiter), Arc::clone(&self.queues));
            return Some(LockWaitGuard { key: key.clone(), waiter, queues });
        }
        if queues.count >= WAITING_MAX {
            return None;
        }
        queues.count += 1;
        let waiter = Arc::new(Waiter {
            transaction,
            notified: Notify::new(),
            deadlock: Mutex::new(None),
            calls: AtomicUsize::new(1),
            taken_over: Notify::new(),
        });
        queues.keys.entry(key.clone()).or_default().push_back(Arc::clone(&waiter));
        Some(LockWaitGuard { key: key.clone(), waiter, queues: Arc::clone(&self.queues) })
    }

    /// True if no transaction waits for the key.
    pub fn has_no_waiters(&self, key: &[u8]) -> bool {
        !self.queues.lock().keys.contains_key(key)
    }

    /// Wakes the heads of the queues of these keys, whose intents may have been removed.
    pub fn notify_released(&self, scope: &Scope) {
        let queues = self.queues.lock();
        if queues.count == 0 {
            return;
        }
        for (_, queue) in queues.keys.iter().filter(|(key, _)| scope.covers(key)) {
            if let Some(head) = queue.front() {
                head.notified.notify_one();
            }
        }
    }

    /// Ends all waits of a transaction that was chosen as the victim of a deadlock.
    pub fn abort(&self, transaction: Timestamp, cycle: &[Timestamp]) {
        for waiter in self.queues.lock().keys.values().flatten() {
            if waiter.transaction == transaction {
                *waiter.deadlock.lock() = Some(cycle.to_vec());
                waiter.notified.notify_one();
            }
        }
    }
}

impl LockWaitGuard {
    pub const fn key(&self) -> &Bytes {
        &self.key
    }

    /// The transaction at the head of the queue; `None` if this guard is the head.
    pub fn head(&self) -> Option<Timestamp> {
        let queues = self.queues.lock();
        let head = queues.keys.get(&self.key).and_then(VecDeque::front)?;
        (!Arc::ptr_eq(head, &self.waiter)).then_some(head.transaction)
    }

    pub fn set_holder(&self, intent: Box<LockRecord>) {
        self.queues.lock().holders.insert(self.key.clone(), intent);
    }

    /// The intent that the queue last found on its key. Its transaction may have ended since.
    pub fn holder(&self) -> Option<Box<LockRecord>> {
        self.queues.lock().holders.get(&self.key).cloned()
    }

    /// The cycle of the deadlock, if this transaction was chosen as its victim.
    pub fn deadlock(&self) -> Option<Vec<Timestamp>> {
        self.waiter.deadlock.lock().clone()
    }

    /// Resolves when the queue or the key may have changed.
    pub async fn notified(&self) {
        self.waiter.notified.notified().await;
    }

    /// Keeps the position until the next call of the transaction takes it over, for at most `time`. If it were kept beyond
    /// that call, it would block the queue after the transaction has had its turn.
    pub fn hand_over(self, time: Duration) {
        tokio::spawn(boxed(async move {
            let _elapsed = timeout(time, self.waiter.taken_over.notified()).await;
            drop(self);
        }));
    }
}

impl Drop for LockWaitGuard {
    fn drop(&mut self) {
        let mut queues = self.queues.lock();
        if self.waiter.calls.fetch_sub(1, Ordering::Relaxed) > 1 {
            return;
        }
        let Some(queue) = queues.keys.get_mut(&self.key) else { return };
        let was_head = queue.front().is_some_and(|head| Arc::ptr_eq(head, &self.waiter));
        queue.retain(|waiter| !Arc::ptr_eq(waiter, &self.waiter));
        if queue.is_empty() {
            queues.keys.remove(&self.key);
            queues.holders.remove(&self.key);
        } else if was_head {
            // The new head may try to lock the key, and the other waiters must point their wait-for edges at it.
            queue.iter().for_each(|waiter| waiter.notified.notify_one());
        }
        queues.count -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::until;
    use futures::FutureExt as _;

    fn at(id: u64) -> Timestamp {
        Timestamp(id)
    }

    #[tokio::test]
    async fn only_the_head_of_a_queue_is_notified() {
        let (waits, key) = (LockWaitQueues::default(), Bytes::from_static(b"k"));
        assert!(waits.has_no_waiters(&key));
        let first = waits.enqueue(&key, at(9)).unwrap();
        let second = waits.enqueue(&key, at(5)).unwrap();
        let third = waits.enqueue(&key, at(7)).unwrap();
        assert_eq!((first.head(), second.head()), (None, Some(at(9))));
        waits.notify_released(&Scope::Key(key.clone()));
        first.notified().await;
        assert!(second.notified().now_or_never().is_none(), "only the head is notified");
        drop(second);
        assert!(third.notified().now_or_never().is_none(), "the head is still there");
        let again = waits.enqueue(&key, at(9)).unwrap();
        drop(first);
        assert_eq!(
            third.head(),
            Some(at(9)),
            "the next call of the transaction has taken over the position"
        );
        drop(again);
        third.notified().await;
        assert_eq!(third.head(), None);
        drop(third);
        assert!(waits.has_no_waiters(&key));
    }

    #[tokio::test]
    async fn a_position_that_was_handed_over_ends_with_the_next_call() {
        let (waits, key) = (LockWaitQueues::default(), Bytes::from_static(b"k"));
        waits.enqueue(&key, at(9)).unwrap().hand_over(Duration::from_secs(3600));
        let second = waits.enqueue(&key, at(5)).unwrap();
        tokio::task::yield_now().await;
        let again = waits.enqueue(&key, at(9)).unwrap();
        tokio::task::yield_now().await;
        assert_eq!((again.head(), second.head()), (None, Some(at(9))));
        drop(again);
        until("the second transaction is the head", || second.head().is_none()).await;
    }

    #[tokio::test]
    async fn the_victim_of_a_deadlock_receives_the_cycle() {
        let (waits, key) = (LockWaitQueues::default(), Bytes::from_static(b"k"));
        let place = waits.enqueue(&key, at(9)).unwrap();
        let other = waits.enqueue(&key, at(8)).unwrap();
        waits.abort(at(9), &[at(9), at(8)]);
        place.notified().await;
        assert_eq!(place.deadlock(), Some(vec![at(9), at(8)]));
        assert_eq!(other.deadlock(), None);
    }

    #[test]
    fn the_queues_are_bounded() {
        let (waits, key) = (LockWaitQueues::default(), Bytes::from_static(b"k"));
        let places: Vec<_> =
            (0..WAITING_MAX as u64).map(|id| waits.enqueue(&key, at(id)).unwrap()).collect();
        assert!(waits.enqueue(&key, at(WAITING_MAX as u64)).is_none());
        assert!(waits.enqueue(&key, at(0)).is_some(), "the next call of a waiting transaction");
        places.into_iter().rev().for_each(drop);
        assert!(waits.enqueue(&key, at(0)).is_some());
    }
}
