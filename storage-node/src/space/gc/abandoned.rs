//! Intents and records of abandoned transactions, until a gateway fetches them.
//!
//! Garbage collection fills this bounded list. What a gateway fetches but does not resolve is found again by a later
//! pass.

use super::metrics;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_mvcc::gc::UnresolvedPrimary;
use rangedb_mvcc::record::LockRecord;
use rangedb_types::TransactionId;
use std::collections::BTreeMap;

/// Maximum number of intents, and of records, that are kept.
const ENTRIES_MAX: usize = 4096;
/// Maximum number of each in one batch.
const BATCH_MAX: usize = 256;

/// What the passes on this node have found.
#[derive(Default)]
pub struct Abandoned {
    found: Mutex<Lists>,
}

#[derive(Default)]
struct Lists {
    intents: BTreeMap<(Bytes, TransactionId), LockRecord>,
    primaries: BTreeMap<(Bytes, TransactionId), UnresolvedPrimary>,
}

/// A part of the list.
#[derive(Default)]
pub struct AbandonedBatch {
    pub intents: Vec<(Bytes, LockRecord)>,
    pub primaries: Vec<UnresolvedPrimary>,
}

impl Abandoned {
    /// Adds what is not on the list yet, as far as there is space.
    pub(super) fn add(
        &self,
        intents: Vec<(Vec<u8>, LockRecord)>,
        primaries: Vec<UnresolvedPrimary>,
    ) {
        metrics::ABANDONED.inc_by((intents.len() + primaries.len()) as u64);
        let mut found = self.found.lock();
        let free = ENTRIES_MAX.saturating_sub(found.intents.len());
        for (key, lock) in intents.into_iter().take(free) {
            // The gateway reads these fields from the primary.
            let lock = LockRecord { secondaries: None, short_value: None, ..lock };
            found.intents.insert((key.into(), lock.id()), lock);
        }
        let free = ENTRIES_MAX.saturating_sub(found.primaries.len());
        for primary in primaries.into_iter().take(free) {
            let key = Bytes::copy_from_slice(&primary.key);
            found.primaries.insert((key, primary.id), primary);
        }
    }

    /// Removes and returns a part of the list.
    pub fn take(&self) -> AbandonedBatch {
        let Lists { intents, primaries } = &mut *self.found.lock();
        let mut batch = AbandonedBatch::default();
        for _ in 0..BATCH_MAX {
            batch.intents.extend(intents.pop_first().map(|((key, _), lock)| (key, lock)));
            batch.primaries.extend(primaries.pop_first().map(|(_, primary)| primary));
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::Timestamp;

    fn primary(number: usize) -> UnresolvedPrimary {
        let key = format!("{number:06}").into_bytes();
        let id = TransactionId::new(Timestamp(1));
        UnresolvedPrimary { key, id, version: Timestamp(2), spans: Vec::new() }
    }

    #[test]
    fn the_list_is_bounded_and_returned_in_batches() {
        let abandoned = Abandoned::default();
        for _ in 0..2 {
            abandoned.add(Vec::new(), (0..ENTRIES_MAX + 10).map(primary).collect());
        }
        let mut taken = Vec::new();
        loop {
            let part = abandoned.take().primaries;
            assert!(part.len() <= BATCH_MAX);
            if part.is_empty() {
                break;
            }
            taken.extend(part);
        }
        assert_eq!(taken, (0..ENTRIES_MAX).map(primary).collect::<Vec<_>>());
    }
}
