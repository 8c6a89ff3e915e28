//! The queues of the wait table: one for each key and kind of waiter.

use crate::execution::latch::{Scope, within};
use bytes::Bytes;
use rangedb_mvcc::record::LockRecord;
use rangedb_types::{Span, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Notify;

/// The memory of a place without its key. A waiter has a place for each of its keys.
pub(super) const PLACE_BYTES: usize = 1 << 10;
pub(super) const KINDS: usize = WaitKind::Loser as usize + 1;

/// Waiters queue only behind those of their own kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitKind {
    /// Delays no other waiter, as a read that has met an intent. All observers of a key are woken together.
    Observer,
    /// A prewrite or one-phase commit, in the order of ids.
    Commit,
    /// A pessimistic lock, in the order of arrival. The next call of its transaction takes over the place.
    Lock,
    /// A single write that has met an intent, and is repeated by its gateway. Claims have no order among themselves.
    Claim,
    /// A transaction that has lost a conflict, in the order of the ids of the first attempts. That order is the same in
    /// all ranges, so a loser can wait in several at once without a cycle.
    Loser,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EntryId {
    pub kind: WaitKind,
    pub transaction: Timestamp,
    arrival: u64,
}

/// One waiter.
#[derive(Clone, Default)]
pub(super) struct Entry {
    pub keys: Vec<Bytes>,
    /// The smallest rank is first. `None`: a loser in its turn.
    pub rank: Option<u64>,
    pub deadlock: Option<Vec<Timestamp>>,
    /// True if one of the keys was prewritten during the turn. Only then does the resolution of an intent end the turn,
    /// because an earlier intent cannot be from the loser's new attempt.
    pub has_new_intent: bool,
    woken: Arc<Notify>,
}

/// The waiters of one key; there is at least one.
#[derive(Default)]
pub(super) struct KeyQueues {
    by_kind: [BTreeSet<(Option<u64>, EntryId)>; KINDS],
    pub holder: Option<Box<LockRecord>>,
    /// How many turns in a row have timed out since the key was last written. A write between two turns must reset this
    /// too. Otherwise turns that have become too short to be used would keep shortening each other.
    pub unused_turns: u32,
}

#[derive(Default)]
pub(super) struct Queues {
    pub entries: BTreeMap<EntryId, Entry>,
    pub by_key: BTreeMap<Bytes, KeyQueues>,
    /// The number of guards, which may outlive their entries. `arrivals` must not begin again while there is one.
    pub guards: usize,
    arrivals: u64,
    /// The memory of the places of each kind.
    pub bytes: [usize; KINDS],
}

impl KeyQueues {
    pub fn of(&self, kind: WaitKind) -> impl Iterator<Item = EntryId> {
        self.by_kind[kind as usize].iter().map(|(_, id)| *id)
    }
}

impl Queues {
    /// `bytes_max` limits the places of this kind.
    pub fn join(
        &mut self,
        kind: WaitKind,
        transaction: Timestamp,
        first_id: Timestamp,
        keys: &[Bytes],
        bytes_max: usize,
    ) -> Option<(EntryId, Arc<Notify>)> {
        if let WaitKind::Lock | WaitKind::Claim | WaitKind::Loser = kind {
            let earlier = self.of_transaction(kind, transaction).find(|(_, it)| it.keys == keys);
            if let Some((id, entry)) = earlier.map(|(id, entry)| (*id, entry.clone())) {
                return (kind != WaitKind::Loser).then(|| self.replace(id, entry));
            }
        }
        if self.bytes[kind as usize] + bytes_of(keys) > bytes_max {
            return None;
        }
        let rank = Some(if kind == WaitKind::Lock { self.arrivals } else { first_id.0 });
        // Keys are copied, because a slice would keep its whole message in memory.
        let keys = keys.iter().map(|key| Bytes::copy_from_slice(key)).collect();
        let entry = Entry { keys, rank, ..Entry::default() };
        Some(self.insert(EntryId { kind, transaction, arrival: 0 }, entry))
    }

    /// Gives the places of a waiter to a later step of its transaction.
    pub fn replace(&mut self, earlier: EntryId, entry: Entry) -> (EntryId, Arc<Notify>) {
        let joined = self.insert(earlier, Entry { woken: Arc::default(), ..entry });
        self.remove(earlier);
        joined
    }

    fn insert(&mut self, id: EntryId, entry: Entry) -> (EntryId, Arc<Notify>) {
        let (id, kind) = (EntryId { arrival: self.arrivals, ..id }, id.kind as usize);
        self.arrivals += 1;
        self.guards += 1;
        self.bytes[kind] += bytes_of(&entry.keys);
        for key in &entry.keys {
            self.by_key.entry(key.clone()).or_default().by_kind[kind].insert((entry.rank, id));
        }
        (id, Arc::clone(&self.entries.entry(id).or_insert(entry).woken))
    }

    pub fn remove(&mut self, id: EntryId) {
        let Some(entry) = self.entries.remove(&id) else { return };
        entry.woken.notify_one();
        self.bytes[id.kind as usize] -= bytes_of(&entry.keys);
        for key in &entry.keys {
            let Some(queues) = self.by_key.get_mut(key) else { continue };
            let was_head = id.kind != WaitKind::Observer && queues.of(id.kind).next() == Some(id);
            queues.by_kind[id.kind as usize].remove(&(entry.rank, id));
            if let Some(next) = queues.of(id.kind).next().filter(|_| was_head) {
                self.entries[&next].woken.notify_one();
            }
            if queues.by_kind.iter().all(BTreeSet::is_empty) {
                self.by_key.remove(key);
            } else if id.kind == WaitKind::Claim {
                self.wake_key(key);
            }
        }
    }

    pub fn leave(&mut self, kind: WaitKind, transaction: Timestamp) {
        let Some((&id, _)) = self.of_transaction(kind, transaction).next() else { return };
        self.end_turn(id, false);
    }

    pub fn of_transaction(
        &mut self,
        kind: WaitKind,
        transaction: Timestamp,
    ) -> impl Iterator<Item = (&EntryId, &mut Entry)> {
        let id = |arrival| EntryId { kind, transaction, arrival };
        self.entries.range_mut(id(0)..=id(u64::MAX))
    }

    pub fn heads(&self, kind: WaitKind, keys: &[Bytes]) -> impl Iterator<Item = EntryId> {
        keys.iter().filter_map(move |key| self.by_key.get(key)?.of(kind).next())
    }

    pub fn wake_transaction(&mut self, kind: WaitKind, transaction: Timestamp) {
        self.of_transaction(kind, transaction).for_each(|(_, it)| it.woken.notify_one());
    }

    pub fn abort(&mut self, victim: Timestamp, cycle: &[Timestamp]) {
        for (_, entry) in self.of_transaction(WaitKind::Lock, victim) {
            entry.deadlock = Some(cycle.to_vec());
            entry.woken.notify_one();
        }
    }

    pub fn wake(&self, scope: &Scope) {
        scope.listed().iter().for_each(|key| self.wake_key(key));
        if let Scope::Span(span) = scope {
            self.wake_span(span);
        }
    }

    pub fn wake_span(&self, span: &Span) {
        within(&self.by_key, span).for_each(|(key, _)| self.wake_key(key));
    }

    /// Wakes the observers of a key, and the first waiter of each other kind.
    fn wake_key(&self, key: &[u8]) {
        let Some(queues) = self.by_key.get(key) else { return };
        let [observers, ordered @ ..] = &queues.by_kind;
        for (_, id) in observers.iter().chain(ordered.iter().filter_map(BTreeSet::first)) {
            self.entries[id].woken.notify_one();
        }
    }
}

fn bytes_of(keys: &[Bytes]) -> usize {
    keys.iter().map(|key| PLACE_BYTES + key.len()).sum()
}
