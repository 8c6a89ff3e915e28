//! The order in which requests are sent to a node: round robin over callers, first in first out for each caller.
//!
//! Owns: whose turn it is. Must not know: what is requested.

use std::collections::{HashMap, VecDeque};

/// Requests that one caller may send per turn.
const TURN_REQUESTS: usize = 32;

/// Whose turn a request uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CallerId {
    /// All calls of one caller. See [`crate::admission::Origin::caller`].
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
    #[must_use]
    pub const fn is_stream(self) -> bool {
        matches!(self, Self::Stream(_))
    }
}

/// A fair queue of requests, given by their tags.
#[derive(Default)]
pub struct FairQueue {
    /// Invariant: no caller's queue is empty.
    callers: HashMap<CallerId, VecDeque<u64>>,
    /// Every caller once; the first has its turn.
    turns: VecDeque<CallerId>,
    /// Requests sent in the current turn.
    sent_in_turn: usize,
}

impl FairQueue {
    /// Adds a request.
    pub fn push(&mut self, caller: CallerId, tag: u64) {
        let requests = self.callers.entry(caller).or_default();
        if requests.is_empty() {
            self.turns.push_back(caller);
        }
        requests.push_back(tag);
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Number of requests.
    #[must_use]
    pub fn len(&self) -> usize {
        self.callers.values().map(VecDeque::len).sum()
    }

    /// Number of callers with requests in the queue.
    #[must_use]
    pub fn callers(&self) -> usize {
        self.turns.len()
    }

    /// The number of requests that a caller has in the queue, and the first of them.
    #[must_use]
    pub fn of_caller(&self, caller: CallerId) -> (usize, Option<u64>) {
        self.callers
            .get(&caller)
            .map_or((0, None), |requests| (requests.len(), requests.front().copied()))
    }

    /// Removes the next request.
    pub fn pop(&mut self) -> Option<u64> {
        let caller = *self.turns.front()?;
        let requests = self.callers.get_mut(&caller)?;
        let tag = requests.pop_front();
        self.sent_in_turn += 1;
        if requests.is_empty() {
            self.callers.remove(&caller);
            self.turns.pop_front();
            self.sent_in_turn = 0;
        } else if self.sent_in_turn == TURN_REQUESTS {
            self.turns.rotate_left(1);
            self.sent_in_turn = 0;
        }
        tag
    }

    /// Removes all other requests.
    pub fn retain(&mut self, mut is_wanted: impl FnMut(u64) -> bool) {
        self.callers.retain(|_, requests| {
            requests.retain(|tag| is_wanted(*tag));
            !requests.is_empty()
        });
        self.turns.retain(|caller| self.callers.contains_key(caller));
        self.sent_in_turn = 0;
    }

    pub fn clear(&mut self) {
        *self = Self::default();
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
