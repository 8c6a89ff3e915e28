//! Recognises the attempt that a loser makes in its turn (`docs/internals/contention.md`).
//!
//! First attempts do not wait, so they defeat about half of those attempts. If such a loser went to the end of the queue each
//! time, an unlucky one would wait many times as long as the others. A caller has no identity, so the gateway guesses: a
//! turn belongs to the next commit of the same keys whose transaction began in it. A wrong guess only changes the order.

use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_types::Timestamp;
use std::collections::VecDeque;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Maximum number of turns that wait for their commits, and for how long.
const TURNS_MAX: usize = 256;
const AGE_MAX: Duration = Duration::from_secs(1);

/// The turns that this gateway has begun, and for which no commit has arrived yet.
#[derive(Default)]
pub struct RecentTurns {
    /// All that a commit reads while there are no conflicts. Changed under the lock of `turns`.
    is_used: AtomicBool,
    /// The oldest first.
    turns: Mutex<VecDeque<RecentTurn>>,
}

struct RecentTurn {
    keys_hash: u64,
    began: Timestamp,
    number: u32,
}

impl RecentTurns {
    /// `number` counts the turns that the loser has had in a row, from 1.
    pub fn add(&self, keys: &[Bytes], began: Timestamp, number: u32) {
        let mut turns = self.turns.lock();
        if turns.len() == TURNS_MAX {
            turns.pop_front();
        }
        turns.push_back(RecentTurn { keys_hash: hash(keys), began, number });
        self.is_used.store(true, Ordering::Relaxed);
    }

    /// Removes the turn in which the transaction `id` commits these keys, and returns its number.
    pub fn take(&self, keys: &[Bytes], id: Timestamp) -> Option<u32> {
        if !self.is_used.load(Ordering::Relaxed) {
            return None;
        }
        let (keys_hash, mut turns) = (hash(keys), self.turns.lock());
        turns.retain(|turn| id.since(turn.began) < AGE_MAX);
        self.is_used.store(!turns.is_empty(), Ordering::Relaxed);
        let at = turns.iter().position(|turn| turn.keys_hash == keys_hash && turn.began < id)?;
        turns.remove(at).map(|turn| turn.number)
    }
}

fn hash(keys: &[Bytes]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_belongs_to_one_commit_of_the_same_keys_that_begins_soon_after_it() {
        let (turns, keys) = (RecentTurns::default(), [Bytes::from("a"), Bytes::from("b")]);
        let at = |ms| Timestamp::new(ms, 0);
        turns.add(&keys, at(10), 3);
        assert_eq!(turns.take(&keys[..1], at(11)), None);
        assert_eq!([9, 11, 12].map(|ms| turns.take(&keys, at(ms))), [None, Some(3), None]);
        turns.add(&keys, at(20), 1);
        assert_eq!(turns.take(&keys, at(5_000)), None);
        assert!(!turns.is_used.load(Ordering::Relaxed));
    }
}
