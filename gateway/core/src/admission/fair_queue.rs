//! The order in which calls start and requests are sent: round robin over callers, first in first out for each caller.

use std::collections::{HashMap, VecDeque};

/// The waiting callers share this many places, so that a queue leaves memory for other calls.
const WAITING_MAX: usize = 1_024;

/// The unit of fairness in a [`FairQueue`]: requests with the same id share one turn. See
/// [`crate::admission::Requester::caller`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct CallerId(pub u64);

/// A fair queue of requests, given by their tags. A caller's turn has up to `TURN_REQUESTS` of them.
#[derive(Default)]
pub struct FairQueue<const TURN_REQUESTS: usize> {
    /// The caller that has its turn. Usually it is the only one, and then the queue neither hashes nor allocates.
    current: CallerId,
    /// The requests of the `current` caller. Invariant: empty only if no other caller waits.
    requests: VecDeque<u64>,
    /// Requests sent in the current turn.
    sent_in_turn: usize,
    /// The requests of all callers except `current`. Invariant: none of these queues is empty.
    callers: HashMap<CallerId, VecDeque<u64>>,
    /// Each key of `callers` once, in the order of their turns.
    turns: VecDeque<CallerId>,
    len: usize,
}

impl<const TURN_REQUESTS: usize> FairQueue<TURN_REQUESTS> {
    pub fn push(&mut self, caller: CallerId, tag: u64) {
        self.len += 1;
        if self.requests.is_empty() {
            self.current = caller;
        }
        if caller == self.current {
            return self.requests.push_back(tag);
        }
        let requests = self.callers.entry(caller).or_default();
        if requests.is_empty() {
            self.turns.push_back(caller);
        }
        requests.push_back(tag);
    }

    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Number of requests.
    pub const fn len(&self) -> usize {
        self.len
    }

    /// True if the caller has its share of [`WAITING_MAX`].
    pub fn is_full_for(&self, caller: CallerId) -> bool {
        self.of_caller(caller).0 * (1 + self.turns.len()) >= WAITING_MAX
    }

    /// The number of requests that a caller has in the queue, and the first of them.
    pub fn of_caller(&self, caller: CallerId) -> (usize, Option<u64>) {
        let requests =
            if caller == self.current { Some(&self.requests) } else { self.callers.get(&caller) };
        requests.map_or((0, None), |requests| (requests.len(), requests.front().copied()))
    }

    /// Removes the next request.
    pub fn pop(&mut self) -> Option<u64> {
        let tag = self.requests.pop_front()?;
        self.len -= 1;
        self.sent_in_turn += 1;
        if self.requests.is_empty() || self.sent_in_turn == TURN_REQUESTS {
            self.end_turn();
        }
        Some(tag)
    }

    fn end_turn(&mut self) {
        self.sent_in_turn = 0;
        let Some(next) = self.turns.pop_front() else { return };
        let requests = self.callers.remove(&next).expect("a caller with a turn has requests");
        let rest = std::mem::replace(&mut self.requests, requests);
        let last = std::mem::replace(&mut self.current, next);
        if !rest.is_empty() {
            self.callers.insert(last, rest);
            self.turns.push_back(last);
        }
    }

    /// Removes the tags of ended requests if the queue is over twice as long as the number of `wanted` ones.
    pub fn compact(&mut self, wanted: usize, mut is_wanted: impl FnMut(u64) -> bool) {
        if self.len <= 2 * wanted {
            return;
        }
        self.requests.retain(|tag| is_wanted(*tag));
        self.callers.retain(|_, requests| {
            requests.retain(|tag| is_wanted(*tag));
            !requests.is_empty()
        });
        self.len = self.requests.len() + self.callers.values().map(VecDeque::len).sum::<usize>();
        self.turns.retain(|caller| self.callers.contains_key(caller));
        if self.requests.is_empty() {
            self.end_turn();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_one_caller_does_not_hold_up_another() {
        let mut queue = FairQueue::<32>::default();
        let [first, second, third] = [1, 2, 3].map(CallerId);
        (0..1_000).for_each(|tag| queue.push(first, tag));
        (1_000..1_003).for_each(|tag| queue.push(second, tag));
        assert_eq!(queue.of_caller(second), (3, Some(1_000)));
        assert_eq!([first, second, third].map(|it| queue.is_full_for(it)), [true, false, false]);
        let order: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(order.len(), 1_003);
        assert!(queue.is_empty());
        let of = |caller: u64| order.iter().filter(move |tag| (**tag >= 1_000) == (caller == 2));
        assert!(of(1).is_sorted() && of(2).is_sorted());
        let last = order.iter().position(|tag| *tag == 1_002).unwrap();
        assert_eq!(last, 32 + 2);
        assert!(queue.turns.is_empty() && queue.callers.is_empty());
    }

    #[test]
    fn removed_requests_leave_no_empty_turn() {
        let mut queue = FairQueue::<32>::default();
        (0..10).for_each(|tag| queue.push(CallerId(tag % 2), tag));
        queue.compact(2, |tag| tag == 3 || tag == 5);
        assert_eq!((queue.len(), queue.turns.len()), (2, 0));
        assert_eq!((queue.pop(), queue.pop(), queue.pop()), (Some(3), Some(5), None));
        assert!(queue.is_empty());
    }
}
