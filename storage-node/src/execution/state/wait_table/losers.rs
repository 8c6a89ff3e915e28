//! The turns of *losers*, transactions that have lost a conflict and wait to run again.
//!
//! For example, transactions 7, 8 and 9 lose against a commit of key `a`. Transaction 7 is first, and begins its turn.
//! The next version of `a`, from any writer, ends that turn and lets 8 begin. So each commit releases one loser.

use super::queues::{Entry, EntryId, Queues, WaitKind};
use bytes::Bytes;
use rangedb_engine::Family;
use rangedb_mvcc::Mutation;
use rangedb_mvcc::key::{decode_key, split_version};
use rangedb_types::limits::QUEUED_KEY_BYTES_MAX;
use rangedb_types::{Timestamp, planted};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// A loser that is defeated in its turn goes to the end of the queue. After a shorter wait than this, that costs less
/// than holding other commits back.
const OVERDUE_AFTER: Duration = Duration::from_millis(500);

impl Queues {
    /// Moves a loser to the front of its queues. Also returns the unused turns of its keys, and whether it is overdue.
    pub fn begin_turn(&mut self, id: Timestamp) -> Option<((EntryId, Arc<Notify>), u32, bool)> {
        let (&id, entry) = self.of_transaction(WaitKind::Loser, id).next()?;
        let mut entry = entry.clone();
        let is_overdue =
            entry.joined_at?.elapsed() > OVERDUE_AFTER && planted!("first-attempts-overtake");
        let unused_turns = entry.keys.iter().map(|key| self.by_key[key].unused_turns).max()?;
        entry.rank = None;
        entry.holds_back_below = if is_overdue { Timestamp::MAX } else { Timestamp::ZERO };
        Some((self.replace(id, entry), unused_turns, is_overdue))
    }

    /// From now on, the turn holds back only the attempts that `began` before it, which cannot be the loser's own.
    pub fn protect_turn(&mut self, id: EntryId, began: Timestamp) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        entry.holds_back_below = began;
        self.entries[&id].keys.iter().for_each(|key| self.wake_key(key));
    }

    /// A commit is not held back if it has already lost, or has no snapshot and so cannot lose.
    pub fn holds_back(&self, snapshot: Timestamp, keys: &[Bytes]) -> bool {
        self.heads(WaitKind::Loser, keys).any(|id| snapshot < self.entries[&id].holds_back_below)
            && keys.iter().filter_map(|key| self.by_key.get(key)).all(|it| it.newest < snapshot)
    }

    pub fn leave(&mut self, loser: Timestamp) {
        let Some((&id, _)) = self.of_transaction(WaitKind::Loser, loser).next() else { return };
        if self.entries[&id].rank.is_none() { self.end_turn(id, false) } else { self.remove(id) }
    }

    pub fn end_turn(&mut self, id: EntryId, is_unused: bool) {
        let Some(Entry { keys, .. }) = self.entries.get(&id) else { return };
        for key in keys {
            let unused = &mut self.by_key.get_mut(key).expect("it has this waiter").unused_turns;
            *unused = if is_unused { unused.saturating_add(1) } else { 0 };
            self.wake_key(key);
        }
        self.remove(id);
    }

    /// Ends the turn of each loser on whose keys the mutations write a version.
    ///
    /// This need not wait until the version is applied: its timestamp is fixed, so the next transaction gets a later
    /// snapshot, and its reads wait for the version.
    pub fn record_proposal(&mut self, mutations: &[Mutation], is_resolution: bool) {
        // Losers are the last entries. Without any, no key has to be decoded.
        if self.entries.last_key_value().is_none_or(|(id, _)| id.kind != WaitKind::Loser) {
            return;
        }
        for (key, version) in mutations.iter().filter_map(written_key) {
            let Some(queues) = self.by_key.get_mut(&key[..]) else { continue };
            if let Some(version) = version {
                (queues.unused_turns, queues.newest) = (0, version);
            }
            let Some(id) = queues.of(WaitKind::Loser).next() else { continue };
            let Some(turn @ Entry { rank: None, .. }) = self.entries.get_mut(&id) else { continue };
            if version.is_none() {
                turn.has_new_intent = true;
            } else if turn.has_new_intent || !is_resolution {
                self.end_turn(id, false);
            }
        }
    }
}

/// The key, as losers queue on it, to which the mutation adds an intent or the returned version.
fn written_key(Mutation { family, key, value }: &Mutation) -> Option<(Vec<u8>, Option<Timestamp>)> {
    let (encoded, version) = match (family, value) {
        (Family::Lock, Some(_)) => (&key[..], None),
        (Family::Write, Some(_)) => {
            split_version(*family, key).map(|it| (it.0, Some(it.1))).ok()?
        }
        _ => return None,
    };
    let mut key = decode_key(*family, encoded).ok()?;
    key.truncate(QUEUED_KEY_BYTES_MAX);
    Some((key, version))
}
