//! When the keys of a key space were last read, approximately and without a write.
//!
//! The times are in a table that is indexed by a hash of the key. Keys that share a slot share its time, so that a key
//! may seem to be used more recently than it was, never less. Writes need no entry, because a version has its time. The
//! table is lost with the process, and does not move with leaderships: the times of the versions remain.
//!
//! A table belongs to a key space and not to a range, so that splits and merges keep it.

use parking_lot::RwLock;
use rangedb_types::Timestamp;
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

/// The resolution of the recorded times. With this unit, 32 bits last for eight years of uptime.
const UNIT_MS: u64 = 64;
/// The slots of all tables of a node together, 32 MiB of memory.
pub const SLOTS_TOTAL_MAX: usize = 8 << 20;
/// The slots of the smallest table.
const SLOTS_MIN: usize = 1 << 10;
/// A table has this many slots for each key, until it has reached its limit.
const SLOTS_PER_KEY: u64 = 2;
/// A table shrinks when it has at least this many times the slots that it needs.
const SHRINK_FACTOR: usize = 4;

/// When the keys of one key space were last used, for LRU eviction. Nothing is recorded until [`Self::fit`] has
/// allocated the table.
#[derive(Default)]
pub struct Recency {
    /// The time of the oracle from which slots count, in milliseconds.
    origin_ms: OnceLock<u64>,
    /// The present time, in units of [`UNIT_MS`] since `origin_ms`. It starts at one, because zero marks an unused
    /// slot.
    now: AtomicU32,
    /// The last use of the keys that hash to each slot, in the units of `now`; zero: never. The length is zero or a
    /// power of two.
    slots: RwLock<Arc<[AtomicU32]>>,
}

impl Recency {
    /// Sets the time at which uses are recorded from now on.
    pub fn set_time(&self, now: Timestamp) {
        let now_ms = now.physical_ms();
        let units = now_ms.saturating_sub(*self.origin_ms.get_or_init(|| now_ms)) / UNIT_MS + 1;
        self.now.store(u32::try_from(units).unwrap_or(u32::MAX), Ordering::Relaxed);
    }

    /// Records that a key was used.
    pub fn record_use(&self, key: &[u8]) {
        let slots = self.slots.read();
        let Some(slot) = slot_of(&slots, key) else { return };
        let now = self.now.load(Ordering::Relaxed);
        // An unchanged time is not stored again, because readers on other cores share the cache line.
        if slot.load(Ordering::Relaxed) != now {
            slot.store(now, Ordering::Relaxed);
        }
    }

    /// When a key was last used, in milliseconds of the oracle: when its version was written, or later.
    pub fn last_use_ms(&self, key: &[u8], version: Timestamp) -> u64 {
        let recorded = slot_of(&self.slots.read(), key).map_or(0, |at| at.load(Ordering::Relaxed));
        let origin_ms = self.origin_ms.get().copied().unwrap_or_default();
        let read_ms = recorded.checked_sub(1).map_or(0, |at| origin_ms + u64::from(at) * UNIT_MS);
        version.physical_ms().max(read_ms)
    }

    /// Adapts the table to the number of keys. It has at most `slots_max` slots, or the minimum if that is more.
    pub fn fit(&self, keys: u64, slots_max: usize) {
        let wanted = usize::try_from(keys.saturating_mul(SLOTS_PER_KEY)).unwrap_or(usize::MAX);
        let largest = 1 << slots_max.max(SLOTS_MIN).ilog2();
        let wanted = wanted.clamp(SLOTS_MIN, largest).next_power_of_two();
        let old = Arc::clone(&self.slots.read());
        if wanted > old.len() || wanted <= old.len() / SHRINK_FACTOR || old.len() > largest {
            // Uses that are recorded while the table is copied may be lost.
            let new = resized(&old, wanted);
            *self.slots.write() = new;
        }
    }

    /// Forgets when the keys of the key space were last read, and frees that memory.
    pub fn clear(&self) {
        if !self.slots.read().is_empty() {
            *self.slots.write() = Arc::default();
        }
    }
}

fn slot_of<'a>(slots: &'a [AtomicU32], key: &[u8]) -> Option<&'a AtomicU32> {
    let mask = slots.len().checked_sub(1)?;
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    // The length is a power of two, so the low bits of the hash select the slot.
    slots.get(hasher.finish() as usize & mask)
}

/// Copies a table into one of `len` slots. Keys that come to share a slot get the latest of their times.
fn resized(old: &[AtomicU32], len: usize) -> Arc<[AtomicU32]> {
    let new: Arc<[AtomicU32]> = (0..len).map(|_| AtomicU32::new(0)).collect();
    if !old.is_empty() {
        // Both lengths are powers of two, so a key's slot in the smaller table is the low bits of its slot in the
        // larger one.
        for at in 0..old.len().max(len) {
            let time = old[at & (old.len() - 1)].load(Ordering::Relaxed);
            new[at & (len - 1)].fetch_max(time, Ordering::Relaxed);
        }
    }
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Timestamp {
        Timestamp::new(1_700_000_000_000 + ms, 0)
    }

    #[test]
    fn a_read_counts_like_a_later_write() {
        let recency = Recency::default();
        recency.set_time(at(0));
        recency.record_use(b"a");
        assert_eq!(recency.last_use_ms(b"a", at(5)), at(5).physical_ms(), "there is no table");
        recency.fit(1, SLOTS_TOTAL_MAX);
        recency.set_time(at(6_400));
        recency.record_use(b"a");
        assert_eq!(recency.last_use_ms(b"a", at(5)), at(6_400).physical_ms());
        assert_eq!(recency.last_use_ms(b"a", at(7_000)), at(7_000).physical_ms());
    }

    #[test]
    fn a_table_of_another_length_keeps_the_times() {
        let recency = Recency::default();
        recency.set_time(at(0));
        recency.fit(0, SLOTS_TOTAL_MAX);
        let keys: Vec<_> = (0..500_u32).map(u32::to_be_bytes).collect();
        for (number, key) in (0..).zip(&keys) {
            recency.set_time(at(number * UNIT_MS));
            recency.record_use(key);
        }
        for count in [100_000, 10, 3_000] {
            recency.fit(count, SLOTS_TOTAL_MAX);
            for (number, key) in (0..).zip(&keys) {
                let last_use_ms = recency.last_use_ms(key, Timestamp::ZERO);
                assert!(last_use_ms >= at(number * UNIT_MS).physical_ms(), "{count} keys");
            }
        }
    }

    #[test]
    fn tables_have_a_limit() {
        let recency = Recency::default();
        recency.fit(u64::MAX, 5_000);
        assert_eq!(recency.slots.read().len(), 4_096);
        recency.fit(u64::MAX, 1);
        assert_eq!(recency.slots.read().len(), SLOTS_MIN);
        recency.clear();
        assert_eq!(recency.slots.read().len(), 0);
    }
}
