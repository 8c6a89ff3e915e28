//! The keys that a pessimistic transaction has locked, which it reads and writes without a call.

use super::commit::write_size;
use bytes::Bytes;
use rangedb_proto::v1::{AcquiredValue, TransactionWrite};
use rangedb_types::limits::{
    BATCH_BYTES_MAX, LOCKED_WRITES_BYTES_MAX, LOCKED_WRITES_MAX, TTL_MS_MAX,
};
use rangedb_types::planted;
use std::collections::{BTreeMap, BTreeSet};

/// Values are kept up to the size that a transaction may write. Further ones are read again.
const VALUES_BYTES_MAX: usize = BATCH_BYTES_MAX;

#[derive(Debug, Default)]
pub(super) struct LockedKeys {
    is_saved: bool,
    /// The locked keys, until the transaction is saved.
    writable: BTreeSet<Bytes>,
    /// The writes that the Commit carries, in key order. There are at most `LOCKED_WRITES_MAX`.
    unsent: Vec<TransactionWrite>,
    /// The committed values of locked keys.
    values: BTreeMap<Bytes, Option<Bytes>>,
    values_bytes: usize,
}

fn size(write: &TransactionWrite) -> usize {
    write.write_op.as_ref().map_or(0, |write_op| write_size(&write.key, write_op))
}

impl LockedKeys {
    /// Continues with the result of [`Self::unsent`]. Further writes are sent at once.
    pub(super) fn resume(unsent: Vec<TransactionWrite>) -> Self {
        Self { is_saved: true, unsent, ..Self::default() }
    }

    /// For a transaction that was saved. Another copy may commit it, which would not know of a deferred write.
    pub(super) fn stop_deferring(&mut self) {
        self.is_saved = true;
        self.writable.clear();
    }

    pub(super) fn unsent(&self) -> Vec<TransactionWrite> {
        self.unsent.clone()
    }

    /// The committed value of a locked key, if it is known.
    pub(super) fn value(&self, key: &Bytes) -> Option<&Option<Bytes>> {
        self.values.get(key)
    }

    /// Records a key that an Acquire has locked and read.
    pub(super) fn record_read(&mut self, key: &Bytes, read: &AcquiredValue, had_snapshot: bool) {
        self.add(key);
        // A lock does not stop expiry. So a value may disappear, and an earlier snapshot may show one that has.
        let is_stable = if read.found { read.ttl_ms == 0 } else { !had_snapshot };
        if is_stable && self.values_bytes + read.value.len() <= VALUES_BYTES_MAX {
            self.values_bytes += read.value.len();
            self.values.insert(key.clone(), read.found.then(|| read.value.clone()));
        }
    }

    /// Records a key that an Acquire has locked and written.
    pub(super) fn record_write(&mut self, key: &Bytes) {
        self.add(key);
        if !planted!("commit-carries-replaced-write")
            && let Ok(place) = self.find_unsent(key)
        {
            self.unsent.remove(place);
        }
    }

    fn find_unsent(&self, key: &Bytes) -> Result<usize, usize> {
        self.unsent.binary_search_by(|write| write.key.cmp(key))
    }

    fn add(&mut self, key: &Bytes) {
        if !self.is_saved {
            self.writable.insert(key.clone());
        }
    }

    /// Keeps a write for the Commit. False if it needs an Acquire.
    pub(super) fn try_defer(&mut self, write: &TransactionWrite) -> bool {
        let others = self.unsent.iter().filter(|other| other.key != write.key);
        let fits = self.writable.contains(&write.key)
            && write.ttl_ms <= TTL_MS_MAX
            && others.clone().count() < LOCKED_WRITES_MAX
            && others.map(size).sum::<usize>() + size(write) <= LOCKED_WRITES_BYTES_MAX;
        if fits {
            match self.find_unsent(&write.key) {
                Ok(place) => self.unsent[place] = write.clone(),
                Err(place) => self.unsent.insert(place, write.clone()),
            }
        }
        fits
    }
}
