//! The reservation of a range: spans that only some transactions may write, for a bounded time
//! (`docs/internals/transactions.md`).
//!
//! No result depends on it, so it ignores changes of the leader and of the bounds. A range has one at a time, and a pause
//! follows one that has refused a write. Therefore writers make progress, whichever spans are reserved in turn.

use parking_lot::Mutex;
use rangedb_types::{Span, Timestamp};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout_at};

/// Shorter than the default timeout of a call, so that writers outlast a holder that has died.
const LIFETIME: Duration = Duration::from_secs(4);
/// The pause is as long as the reservation was, within these bounds. The lower one exceeds a gateway's longest backoff.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of reservations that wait for their turn in a range.
const WAITING_MAX: usize = 64;

/// What a reservation covers.
#[derive(Clone, Debug)]
pub struct ReservedSpans {
    pub id: Timestamp,
    /// Disjoint and in key order.
    pub spans: Vec<Span>,
    /// The transactions that may write in the spans.
    pub admitted: Vec<Timestamp>,
}

impl ReservedSpans {
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        let after = self.spans.partition_point(|span| span.start.as_slice() <= key);
        self.spans[..after].last().is_some_and(|span| span.contains(key))
    }

    #[must_use]
    pub fn overlaps(&self, other: &Span) -> bool {
        self.spans.iter().any(|span| span.overlaps(other))
    }
}

struct GrantedReservation {
    reserved: ReservedSpans,
    began: Instant,
    ends: Instant,
    has_refused: bool,
}

impl GrantedReservation {
    fn next_turn(&self) -> Instant {
        let pause = (self.ends - self.began).clamp(PAUSE_MIN, PAUSE_MAX);
        if self.has_refused { self.ends + pause } else { self.ends }
    }
}

/// The reservation of one replica, and those that wait for their turn.
pub struct ReservationSlot {
    /// All that a write reads while there is no reservation. Changed under the lock of `last`.
    may_be_held: AtomicBool,
    /// Kept after its end, so that a repeated step does not begin it again.
    last: Mutex<Option<Box<GrantedReservation>>>,
    places: Semaphore,
    /// The permit belongs to the reservation that has waited longest.
    head: Semaphore,
    released: Notify,
}

impl Default for ReservationSlot {
    fn default() -> Self {
        Self {
            may_be_held: AtomicBool::new(false),
            last: Mutex::default(),
            places: Semaphore::new(WAITING_MAX),
            head: Semaphore::new(1),
            released: Notify::new(),
        }
    }
}

impl ReservationSlot {
    /// True if a reservation is held that `excludes` a write.
    pub fn refuses(&self, excludes: impl FnOnce(&ReservedSpans) -> bool) -> bool {
        if !self.may_be_held.load(Ordering::Relaxed) {
            return false;
        }
        let mut last = self.last.lock();
        let Some(granted) = last.as_mut() else { return false };
        if Instant::now() >= granted.ends {
            self.free_spans(granted);
            return false;
        }
        let is_refused = excludes(&granted.reserved);
        granted.has_refused |= is_refused;
        is_refused
    }

    /// Begins a reservation, or replaces what it covers. False if it has ended, or its turn has not come by `until`.
    pub async fn reserve(&self, wanted: &ReservedSpans, until: Instant) -> bool {
        if let Some(is_held) = self.update(wanted) {
            return is_held;
        }
        let Ok(_place) = self.places.try_acquire() else { return false };
        let in_turn = async {
            let _head = self.head.acquire().await;
            while let Err(next_turn) = self.try_begin(wanted) {
                let _elapsed = timeout_at(next_turn, self.released.notified()).await;
            }
        };
        timeout_at(until, in_turn).await.is_ok()
    }

    pub fn release(&self, id: Timestamp) {
        let mut last = self.last.lock();
        if let Some(granted) = last.as_mut().filter(|it| it.reserved.id == id) {
            granted.ends = granted.ends.min(Instant::now());
            self.free_spans(granted);
            self.released.notify_one();
        }
    }

    fn free_spans(&self, ended: &mut GrantedReservation) {
        (ended.reserved.spans, ended.reserved.admitted) = Default::default();
        self.may_be_held.store(false, Ordering::Relaxed);
    }

    /// Whether the reservation is still held; `None` if it is not the last one that was granted.
    fn update(&self, wanted: &ReservedSpans) -> Option<bool> {
        let mut last = self.last.lock();
        let granted = last.as_mut().filter(|it| it.reserved.id == wanted.id)?;
        let is_held = Instant::now() < granted.ends;
        if is_held {
            granted.reserved.clone_from(wanted);
        }
        Some(is_held)
    }

    /// The error is the time of the next turn.
    fn try_begin(&self, wanted: &ReservedSpans) -> Result<(), Instant> {
        let (mut last, began) = (self.last.lock(), Instant::now());
        match last.as_deref() {
            // A repeated step has waited behind its first attempt.
            Some(granted) if granted.reserved.id == wanted.id => return Ok(()),
            Some(granted) if began < granted.next_turn() => return Err(granted.next_turn()),
            _ => {}
        }
        let (reserved, ends) = (wanted.clone(), began + LIFETIME);
        *last = Some(Box::new(GrantedReservation { reserved, began, ends, has_refused: false }));
        self.may_be_held.store(true, Ordering::Relaxed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use tokio::time::advance;

    fn wanted(id: u64) -> ReservedSpans {
        let spans = vec![Span::of_prefix(b"b"), Span::of_key(b"d")];
        ReservedSpans { id: Timestamp(id), spans, admitted: Vec::new() }
    }

    fn refuses(slot: &ReservationSlot, key: &str) -> bool {
        slot.refuses(|reserved| reserved.contains(key.as_bytes()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_reservation_covers_its_spans_for_a_time_that_repetitions_do_not_extend() {
        let slot = ReservationSlot::default();
        for _ in 0..2 {
            assert!(slot.reserve(&wanted(1), Instant::now()).await);
            slot.release(Timestamp(2));
            let refused = ["a", "b", "b1", "c", "d", "d1"].map(|key| refuses(&slot, key));
            assert_eq!(refused, [false, true, true, false, true, false]);
            advance(LIFETIME / 2).await;
        }
        assert!(!refuses(&slot, "b"));
        assert!(!slot.reserve(&wanted(1), Instant::now() + LIFETIME).await);
    }

    #[tokio::test(start_paused = true)]
    async fn reservations_take_turns_with_each_other_and_with_refused_writers() {
        let (slot, until) = (ReservationSlot::default(), Instant::now() + LIFETIME);
        let all: Vec<_> = (0..=WAITING_MAX as u64).map(wanted).collect();
        assert!(slot.reserve(&all[0], until).await);
        let mut waiting: Vec<_> = all[1..]
            .iter()
            .map(|it| Box::pin(tokio::task::unconstrained(slot.reserve(it, until))))
            .collect();
        assert!(waiting.iter_mut().all(|it| it.now_or_never().is_none()));
        assert_eq!(slot.reserve(&wanted(999), until).now_or_never(), Some(false));
        let mut poll = |at: usize| waiting[at].as_mut().now_or_never();

        slot.release(Timestamp(0));
        assert_eq!([poll(1), poll(0)], [None, Some(true)], "no writer has waited");
        assert!(refuses(&slot, "b"));
        slot.release(Timestamp(1));
        assert!(poll(1).is_none() && !refuses(&slot, "b"));
        advance(2 * PAUSE_MIN).await;
        assert_eq!(poll(1), Some(true));
    }
}
