//! The turns of *losers*, transactions that have lost a conflict and wait to run again.
//!
//! For example, transactions 7, 8 and 9 lose against a commit of key `a`. Transaction 7 is first, and begins its turn.
//! The next version of `a`, from any writer, ends that turn and lets 8 begin. So each commit releases one loser.

use super::queues::{Entry, EntryId, Queues, WaitKind};
use rangedb_engine::Family;
use rangedb_mvcc::Mutation;
use rangedb_mvcc::key::{decode_key, split_version};
use rangedb_types::Timestamp;
use rangedb_types::limits::QUEUED_KEY_BYTES_MAX;
use std::sync::Arc;
use tokio::sync::Notify;

impl Queues {
    /// Moves a loser to the front of its queues. Also returns the number of unused turns on its keys.
    pub fn begin_turn(&mut self, loser: Timestamp) -> Option<((EntryId, Arc<Notify>), u32)> {
        let (&id, entry) = self.of_transaction(WaitKind::Loser, loser).next()?;
        let mut entry = entry.clone();
        entry.rank = None;
        let unused_turns = entry.keys.iter().map(|key| self.by_key[key].unused_turns).max()?;
        Some((self.replace(id, entry), unused_turns))
    }

    pub fn end_turn(&mut self, id: EntryId, is_unused: bool) {
        let turn = self.entries.get(&id).filter(|entry| entry.rank.is_none());
        for key in turn.into_iter().flat_map(|turn| &turn.keys) {
            let unused = &mut self.by_key.get_mut(key).expect("it has this waiter").unused_turns;
            *unused = if is_unused { unused.saturating_add(1) } else { 0 };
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
        for mutation in mutations {
            let queues = written_key(mutation).and_then(|key| self.by_key.get_mut(&key[..]));
            let Some(queues) = queues else { continue };
            if mutation.family == Family::Write {
                queues.unused_turns = 0;
            }
            let Some(id) = queues.of(WaitKind::Loser).next() else { continue };
            let Some(turn @ Entry { rank: None, .. }) = self.entries.get_mut(&id) else { continue };
            if mutation.family == Family::Lock {
                turn.has_new_intent = true;
            } else if turn.has_new_intent || !is_resolution {
                self.end_turn(id, false);
            }
        }
    }
}

/// The key, as losers queue on it, to which the mutation adds an intent or a version.
fn written_key(Mutation { family, key, value }: &Mutation) -> Option<Vec<u8>> {
    let encoded = match (family, value) {
        (Family::Lock, Some(_)) => &key[..],
        (Family::Write, Some(_)) => split_version(*family, key).ok()?.0,
        _ => return None,
    };
    let mut key = decode_key(*family, encoded).ok()?;
    key.truncate(QUEUED_KEY_BYTES_MAX);
    Some(key)
}
