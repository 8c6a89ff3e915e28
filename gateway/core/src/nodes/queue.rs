//! The order in which requests are sent to a node: round robin over callers, first in first out for each caller.

use std::collections::{HashMap, VecDeque};

/// Requests that one caller may send per turn.
const TURN_REQUESTS: usize = 32;

/// The unit of fairness in a [`FairQueue`]: requests with the same id share one turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CallerId {
    /// All calls of one caller. See [`crate::admission::Requester::caller`].
    Call(u64),
    /// A Pipeline stream.
    Stream(u64),
}

impl Default for CallerId {
    fn default() -> Self {
        Self::Call(0)
    }
}

impl CallerId {
    pub const fn is_stream(self) -> bool {
        matches!(self, Self::Stream(_))
    }
}

/// A fair queue of requests, given by their tags.
#[derive(Default)]
pub struct FairQueue {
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
}

impl FairQueue {
    pub fn push(&mut self, caller: CallerId, tag: u64) {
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
    pub fn len(&self) -> usize {
        self.requests.len() + self.callers.values().map(VecDeque::len).sum::<usize>()
    }

    /// Number of callers with requests in the queue.
    pub fn callers(&self) -> usize {
        usize::from(!self.is_empty()) + self.turns.len()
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

    /// Keeps only the requests for which `is_wanted` is true.
    pub fn retain(&mut self, mut is_wanted: impl FnMut(u64) -> bool) {
        self.requests.retain(|tag| is_wanted(*tag));
        self.callers.retain(|_, requests| {
            requests.retain(|tag| is_wanted(*tag));
            !requests.is_empty()
        });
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
        let mut queue = FairQueue::default();
        let [first, second, third] = [1, 2, 3].map(CallerId::Call);
        (0..1_000).for_each(|tag| queue.push(first, tag));
        (1_000..1_003).for_each(|tag| queue.push(second, tag));
        assert_eq!(queue.of_caller(second), (3, Some(1_000)));
        assert_eq!((queue.of_caller(third), queue.callers()), ((0, None), 2));
        let order: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(order.len(), 1_003);
        assert!(queue.is_empty());
        let of = |caller: u64| order.iter().filter(move |tag| (**tag >= 1_000) == (caller == 2));
        assert!(of(1).is_sorted() && of(2).is_sorted());
        let last = order.iter().position(|tag| *tag == 1_002).unwrap();
        assert_eq!(last, TURN_REQUESTS + 2);
        assert!(queue.turns.is_empty() && queue.callers.is_empty());
    }

    #[test]
    fn removed_requests_leave_no_empty_turn() {
        let mut queue = FairQueue::default();
        (0..10).for_each(|tag| queue.push(CallerId::Call(tag % 2), tag));
        queue.retain(|tag| tag == 3 || tag == 5);
        assert_eq!((queue.len(), queue.callers()), (2, 1));
        assert_eq!((queue.pop(), queue.pop(), queue.pop()), (Some(3), Some(5), None));
        assert!(queue.is_empty());
    }
}
