//! The keys of the whole lock family. An iterator would step over every lock that was removed since the last compaction.
//!
//! Invariant: a snapshot for which the set is valid has no lock besides the set's keys. It may lack some of them.

use crate::{BatchOp, Family, Result, Snapshot};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included};
use std::sync::atomic::{AtomicUsize, Ordering};

/// The set is dropped after this many changes without a read. After an overflow, as many keys are read before a load.
const IDLE_WORK_MAX: usize = if cfg!(test) { 1000 } else { 1 << 16 };
/// Removed keys that are kept for the snapshots from before their removal.
const REMOVALS_MAX: usize = if cfg!(test) { 8 } else { 256 };
/// The keys that one query returns. An iterator is cheaper for more.
const FOUND_MAX: usize = 1024;
/// The estimated memory of a key besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 80;
const NOT_REMOVED: u64 = u64::MAX;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Unknown,
    Loading,
    /// A load runs, but its result will be ignored.
    Abandoned,
    Complete,
}

#[derive(Default)]
pub(super) struct LockKeys {
    phase: Phase,
    /// With the number of the change that has removed the key.
    keys: BTreeMap<Vec<u8>, u64>,
    /// In the order of their ends.
    removals: VecDeque<(u64, Vec<u8>)>,
    /// The set is valid for snapshots that contain all changes up to this number.
    valid_from: u64,
    bytes: usize,
    bytes_max: usize,
    unread_changes: AtomicUsize,
    /// The keys to be read before the next load.
    reads_until_load: AtomicUsize,
}

impl LockKeys {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// True if the key is known to have no lock in a snapshot with all changes up to `settled`.
    pub(super) fn lacks(&self, key: &[u8], settled: u64) -> bool {
        self.is_valid(settled) && self.keys.get(key).is_none_or(|removed| *removed <= settled)
    }

    /// See [`Snapshot::lock_candidates`].
    pub(super) fn between(&self, lower: &[u8], upper: &[u8], settled: u64) -> Option<Vec<Vec<u8>>> {
        if lower >= upper || !self.is_valid(settled) {
            return None;
        }
        let inside = self.keys.range::<[u8], _>((Included(lower), Excluded(upper)));
        let found = inside.filter(|(_, removed)| **removed > settled).map(|(key, _)| key.clone());
        let found: Vec<_> = found.take(FOUND_MAX + 1).collect();
        (found.len() <= FOUND_MAX).then_some(found)
    }

    fn is_valid(&self, settled: u64) -> bool {
        if self.unread_changes.load(Ordering::Relaxed) != 0 {
            self.unread_changes.store(0, Ordering::Relaxed);
        }
        self.phase == Phase::Complete && self.valid_from <= settled
    }

    /// Call before a change of the lock family is written.
    pub(super) fn announce(&mut self, op: BatchOp<'_>) {
        match op {
            _ if !self.is_tracking() => {}
            BatchOp::Put { key, .. } => self.set(key, NOT_REMOVED),
            BatchOp::Delete { .. } => {}
            BatchOp::DeleteSpan { .. } => self.clear(),
        }
    }

    /// Call after the change with this number has ended.
    pub(super) fn apply(&mut self, op: BatchOp<'_>, number: u64, is_applied: bool) {
        if !self.is_tracking() {
            return;
        }
        *self.unread_changes.get_mut() += 1;
        match op {
            _ if !is_applied || *self.unread_changes.get_mut() > IDLE_WORK_MAX => self.clear(),
            BatchOp::Delete { key, .. } => self.remove(key, number),
            // It may have begun before the load.
            _ => self.announce(op),
        }
    }

    /// Counts a read of so many keys. True if a load should follow.
    pub(super) fn is_load_due(&self, keys: usize) -> bool {
        let count = |left: usize| left.checked_sub(keys);
        self.phase == Phase::Unknown
            && self
                .reads_until_load
                .try_update(Ordering::Relaxed, Ordering::Relaxed, count)
                .is_err()
    }

    /// Returns the limit for [`read_keys`], whose snapshot must be taken afterwards. `None` if no load is needed.
    pub(super) fn begin_load(&mut self) -> Option<usize> {
        if self.phase != Phase::Unknown {
            return None;
        }
        self.phase = Phase::Loading;
        *self.unread_changes.get_mut() = 0;
        Some(self.bytes_max)
    }

    /// `begun` is the number of the last change that has begun.
    pub(super) fn end_load(&mut self, stored: Option<Vec<Vec<u8>>>, begun: u64) {
        if stored.is_none() {
            self.overflow();
        }
        for key in stored.unwrap_or_default() {
            if self.is_tracking() && !self.keys.contains_key(&key) {
                self.set(&key, NOT_REMOVED);
            }
        }
        self.keys.retain(|_, removed| *removed == NOT_REMOVED);
        self.bytes = self.keys.keys().map(|key| size(key)).sum();
        self.valid_from = begun;
        self.phase = if self.is_tracking() { Phase::Complete } else { Phase::Unknown };
    }

    fn is_tracking(&self) -> bool {
        matches!(self.phase, Phase::Loading | Phase::Complete)
    }

    fn set(&mut self, key: &[u8], removed: u64) {
        if let Some(known) = self.keys.get_mut(key) {
            *known = removed;
            return;
        }
        self.keys.insert(key.to_vec(), removed);
        self.bytes += size(key);
        if self.bytes > self.bytes_max {
            self.overflow();
        }
    }

    fn remove(&mut self, key: &[u8], number: u64) {
        self.set(key, number);
        if self.phase != Phase::Complete {
            return;
        }
        self.removals.push_back((number, key.to_vec()));
        if self.removals.len() > REMOVALS_MAX
            && let Some((oldest, key)) = self.removals.pop_front()
            && self.keys.get(&key) == Some(&oldest)
        {
            self.keys.remove(&key);
            self.bytes -= size(&key);
            self.valid_from = self.valid_from.max(oldest);
        }
    }

    fn overflow(&mut self) {
        self.clear();
        *self.reads_until_load.get_mut() = IDLE_WORK_MAX;
    }

    fn clear(&mut self) {
        let is_loading = matches!(self.phase, Phase::Loading | Phase::Abandoned);
        let phase = if is_loading { Phase::Abandoned } else { Phase::Unknown };
        *self = Self { phase, ..Self::new(self.bytes_max) };
    }
}

/// All keys of the lock family; `None` if they take more than `bytes_max`.
pub(super) fn read_keys(snapshot: &dyn Snapshot, bytes_max: usize) -> Result<Option<Vec<Vec<u8>>>> {
    let (mut keys, mut bytes) = (Vec::new(), 0);
    let mut iter = snapshot.iterator(Family::Lock, &[], &[])?;
    let mut valid = iter.seek_to_first()?;
    while valid && bytes <= bytes_max {
        bytes += size(iter.key());
        keys.push(iter.key().to_vec());
        valid = iter.next()?;
    }
    Ok((bytes <= bytes_max).then_some(keys))
}

const fn size(key: &[u8]) -> usize {
    key.len() + KEY_OVERHEAD_BYTES
}
