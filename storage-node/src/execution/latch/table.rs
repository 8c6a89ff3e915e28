//! The data structure that decides which latches are held. The waiting itself happens in the parent module.
//!
//! Every latch has a ticket in order of arrival and counts its blockers: the earlier latches that exclude it. It is
//! held when that count is zero. Releasing a held latch and leaving the queue are therefore the same operation: every
//! later latch that it excludes has one blocker less. Two latches over several keys count each other once for every key
//! they share. Latches that may be held at the same time do not count each other.

use super::chains::Chains;
use super::scope::{Mode, Part, ReadKeys, Scope, within};
use bytes::Bytes;
use foldhash::{HashMap, HashSet};
use futures::future::{FutureExt as _, Shared};
use rangedb_mvcc::BudgetShare;
use rangedb_types::{RequestId, Span};
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::oneshot;

/// The memory of a waiting latch, with the task of its request.
pub(super) const WAITING_BYTES: usize = 1 << 10;

/// Identifies a latch. Tickets grow in the order of arrival.
pub(super) type Ticket = u64;

/// Resolves when a latch is released.
pub(super) type Release = Shared<oneshot::Receiver<()>>;

struct WaitingLatch {
    /// The number of conflicts with earlier latches. The latch is granted when this reaches zero.
    blockers: usize,
    wake: oneshot::Sender<()>,
}

#[derive(Clone, Copy)]
struct QueuedLatch {
    ticket: Ticket,
    mode: Mode,
}

/// The latches on one key, by ticket. There is almost always only one, which needs no allocation.
struct KeyQueue {
    first: QueuedLatch,
    later: VecDeque<QueuedLatch>,
    /// The number of latches of each mode.
    counts: [usize; Mode::ALL.len()],
}

impl KeyQueue {
    fn new(first: QueuedLatch) -> Self {
        let mut counts = [0; Mode::ALL.len()];
        counts[first.mode as usize] = 1;
        Self { first, later: VecDeque::new(), counts }
    }

    fn push(&mut self, queued: QueuedLatch) {
        self.counts[queued.mode as usize] += 1;
        self.later.push_back(queued);
    }

    /// Removes a latch of this key. True if it was the last one.
    fn remove(&mut self, QueuedLatch { ticket, mode }: QueuedLatch) -> bool {
        self.counts[mode as usize] -= 1;
        if self.first.ticket == ticket {
            let Some(next) = self.later.pop_front() else { return true };
            self.first = next;
        } else {
            let at = self.later.binary_search_by_key(&ticket, |queued| queued.ticket);
            self.later.remove(at.expect("a latch is in the queues of its keys"));
        }
        false
    }

    /// The number of latches that exclude a new one of this mode.
    fn count_conflicts(&self, mode: Mode) -> usize {
        let excluding = Mode::ALL.into_iter().filter(|other| other.excludes(mode));
        excluding.map(|other| self.counts[other as usize]).sum()
    }

    fn add_later(&self, queued: QueuedLatch, tickets: &mut Vec<Ticket>) {
        if self.count_conflicts(queued.mode) == 0 {
            return;
        }
        for other in std::iter::once(&self.first).chain(&self.later) {
            if other.ticket > queued.ticket && other.mode.excludes(queued.mode) {
                tickets.push(other.ticket);
            }
        }
    }
}

/// All latches of a range, held or waiting.
///
/// Invariants: every ticket is in `keys` or in `spans`; `waiting` holds exactly the latches with blockers.
#[derive(Default)]
pub(super) struct LatchTable {
    next: Ticket,
    /// In key order, so that a scan or the latch of a span visits only its own keys, however large the range is.
    keys: BTreeMap<Bytes, KeyQueue>,
    /// In the order of the tickets. Every new latch visits all of them.
    spans: Vec<(Ticket, Span, Mode)>,
    waiting: HashMap<Ticket, WaitingLatch>,
    /// The latches for whose release reads wait.
    awaited: HashMap<Ticket, (oneshot::Sender<()>, Release)>,
    /// How many latches were granted so far.
    grants: u64,
    /// The requests that have a shared latch, held or waiting.
    pub(super) sharing: HashSet<RequestId>,
    pub(super) chains: Chains,
    share: BudgetShare,
}

type Enqueued = (Ticket, Option<oneshot::Receiver<()>>);

impl LatchTable {
    pub(super) fn new(share: BudgetShare) -> Self {
        Self { share, ..Self::default() }
    }

    pub(super) fn shrink(&mut self) {
        if self.keys.is_empty() {
            // An empty tree keeps its root.
            self.keys = BTreeMap::new();
        }
        self.spans.shrink_to_fit();
        self.waiting.shrink_to_fit();
        self.awaited.shrink_to_fit();
        self.sharing.shrink_to_fit();
        self.chains.shrink();
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        let queued = self.keys.values().flat_map(|it| std::iter::once(&it.first).chain(&it.later));
        let tickets =
            queued.map(|it| it.ticket).chain(self.spans.iter().map(|(ticket, ..)| *ticket));
        tickets.collect::<std::collections::BTreeSet<_>>().len()
    }

    pub(super) const fn grants(&self) -> u64 {
        self.grants
    }

    /// The newest latch, with a ticket of at most `up_to`, whose request may be writing one of the keys now.
    pub(super) fn last_writer(&self, keys: ReadKeys<'_>, up_to: Ticket) -> Option<Ticket> {
        let is_held = |ticket: &Ticket| !self.waiting.contains_key(ticket);
        let of_queue = |queue: &KeyQueue| match queue.first.mode {
            _ if queue.first.ticket > up_to => None,
            // One latch may have a part for reading and one for writing the same key.
            Mode::Read | Mode::Exclusive => {
                let all = std::iter::once(&queue.first).chain(&queue.later);
                let mut parts = all.take_while(|part| part.ticket == queue.first.ticket);
                parts.find(|part| part.mode != Mode::Read).map(|part| part.ticket).filter(is_held)
            }
            // Any number of shared latches may be held. To avoid a search, the newest latch counts as a writer even if
            // it still waits.
            Mode::Shared | Mode::Chained => {
                let count = queue.later.partition_point(|queued| queued.ticket <= up_to);
                Some(count.checked_sub(1).map_or(queue.first, |at| queue.later[at]).ticket)
            }
        };
        let on_keys = match keys {
            ReadKeys::Listed(keys) => {
                keys.iter().filter_map(|key| of_queue(self.keys.get(key)?)).max()
            }
            ReadKeys::Span(span) => {
                let queues = within(&self.keys, span);
                queues.filter_map(|(_, queue)| of_queue(queue)).max()
            }
        };
        let spans =
            self.conflicting_spans(0, Mode::Read).take_while(|(ticket, _)| *ticket <= up_to);
        let held = spans.filter(|(ticket, span)| is_held(ticket) && keys.overlaps(span));
        held.map(|(ticket, _)| ticket).max().max(on_keys)
    }

    /// Resolves when a latch of this table is released.
    pub(super) fn release_of(&mut self, ticket: Ticket) -> Release {
        let channel = || {
            let (sender, receiver) = oneshot::channel();
            (sender, receiver.shared())
        };
        self.awaited.entry(ticket).or_insert_with(channel).1.clone()
    }

    /// Adds a latch, and returns its ticket, with a receiver if the latch has to wait. `None` if it would have to wait
    /// behind `waiting_max` others, or beyond the range's share of memory.
    pub(super) fn enqueue(&mut self, parts: &[Part], waiting_max: usize) -> Option<Enqueued> {
        let blockers: usize = parts.iter().map(|part| self.count_overlapping(part)).sum();
        // Held latches are among the blockers too, and may be of any number.
        let ahead = self.waiting.len().min(blockers);
        let bytes = (self.waiting.len() + 1) * WAITING_BYTES;
        if blockers > 0 && (ahead >= waiting_max || bytes > self.share.allowance()) {
            return None;
        }
        let ticket = self.next;
        self.next += 1;
        for Part { scope, mode } in parts {
            let queued = QueuedLatch { ticket, mode: *mode };
            if let Scope::Span(span) = scope {
                self.spans.push((ticket, span.clone(), *mode));
            }
            for key in scope.listed() {
                let queue = self.keys.entry(key.clone());
                queue.and_modify(|it| it.push(queued)).or_insert_with(|| KeyQueue::new(queued));
            }
        }
        if blockers == 0 {
            self.grants += 1;
            return Some((ticket, None));
        }
        let (wake, granted) = oneshot::channel();
        self.waiting.insert(ticket, WaitingLatch { blockers, wake });
        self.share.set(bytes);
        Some((ticket, Some(granted)))
    }

    /// Removes a latch. Returns the senders that wake the newly granted latches, and the reads that wait for this
    /// release.
    pub(super) fn release(&mut self, ticket: Ticket, parts: &[Part]) -> Vec<oneshot::Sender<()>> {
        let own_spans = self.first_span_from(ticket)..self.first_span_from(ticket + 1);
        self.spans.drain(own_spans);
        for Part { scope, mode } in parts {
            let queued = QueuedLatch { ticket, mode: *mode };
            for key in scope.listed() {
                if self.keys.get_mut(key).expect("a latched key has a queue").remove(queued) {
                    self.keys.remove(key);
                }
            }
        }
        let mut freed = Vec::from_iter(self.awaited.remove(&ticket).map(|(sender, _)| sender));
        if self.waiting.is_empty() {
            return freed;
        }
        self.waiting.remove(&ticket);
        for part in parts {
            for later in self.later_overlapping(ticket, part) {
                let waiting =
                    self.waiting.get_mut(&later).expect("a later overlapping latch waits");
                waiting.blockers -= 1;
                if waiting.blockers == 0 {
                    let waiting = self.waiting.remove(&later).expect("found just above");
                    self.grants += 1;
                    freed.push(waiting.wake);
                }
            }
        }
        self.share.set(self.waiting.len() * WAITING_BYTES);
        freed
    }

    /// Counts the blockers of a new part. A latch counts once for every key that it shares with `scope`, which must
    /// match `later_overlapping`.
    fn count_overlapping(&self, Part { scope, mode }: &Part) -> usize {
        let mode = *mode;
        let spans = |overlaps: &dyn Fn(&Span) -> bool| {
            let excluding = self.conflicting_spans(0, mode);
            excluding.filter(|(_, span)| overlaps(span)).count()
        };
        match scope {
            Scope::Span(span) => {
                let keys = within(&self.keys, span);
                let keys: usize = keys.map(|(_, queue)| queue.count_conflicts(mode)).sum();
                keys + spans(&|other| other.overlaps(span))
            }
            keys => {
                let over_key = |key: &Bytes| {
                    let same = self.keys.get(key).map_or(0, |queue| queue.count_conflicts(mode));
                    same + spans(&|span| span.contains(key))
                };
                keys.listed().iter().map(over_key).sum()
            }
        }
    }

    /// The later latches that overlap the part and are excluded by it.
    fn later_overlapping(&self, ticket: Ticket, Part { scope, mode }: &Part) -> Vec<Ticket> {
        let queued = QueuedLatch { ticket, mode: *mode };
        let mut later = Vec::new();
        for key in scope.listed() {
            self.keys.get(key).into_iter().for_each(|queue| queue.add_later(queued, &mut later));
            let spans = self.conflicting_spans(queued.ticket, queued.mode);
            later.extend(spans.filter(|(_, span)| span.contains(key)).map(|(id, _)| id));
        }
        if let Scope::Span(span) = scope {
            let keys = within(&self.keys, span);
            keys.for_each(|(_, queue)| queue.add_later(queued, &mut later));
            let spans = self.conflicting_spans(queued.ticket, queued.mode);
            later.extend(spans.filter(|(_, other)| other.overlaps(span)).map(|(id, _)| id));
            // Latches wake in their order of arrival, not in that of their keys.
            later.sort_unstable();
        }
        later
    }

    /// The latches over spans, from a ticket on, that exclude one of this mode.
    fn conflicting_spans(&self, from: Ticket, mode: Mode) -> impl Iterator<Item = (Ticket, &Span)> {
        self.spans[self.first_span_from(from)..].iter().filter_map(move |(ticket, span, other)| {
            other.excludes(mode).then_some((*ticket, span))
        })
    }

    /// The index in `spans` at which the latches from a ticket on begin.
    fn first_span_from(&self, from: Ticket) -> usize {
        self.spans.partition_point(|(ticket, ..)| *ticket < from)
    }
}
