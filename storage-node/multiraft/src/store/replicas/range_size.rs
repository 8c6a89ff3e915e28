//! The estimated size of a replica's data.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Bytes of keys, versions and values, including all versions: measured once, then updated with every write. Writes
/// before the measurement count too, because a measurement of files does not include data that is still in memory. Data
/// that has already reached the files is then counted twice, until a split reads the whole range.
#[derive(Default)]
pub(super) struct RangeSize {
    bytes: AtomicU64,
    is_known: AtomicBool,
}

impl RangeSize {
    /// `None` until the size is measured.
    pub(super) fn get(&self) -> Option<u64> {
        self.is_known.load(Ordering::Acquire).then(|| self.bytes.load(Ordering::Relaxed))
    }

    /// Adds the size of the files, unless the size is already known.
    pub(super) fn add_measured(&self, bytes: u64) {
        if !self.is_known.swap(true, Ordering::AcqRel) {
            self.add(bytes);
        }
    }

    /// Makes the size unknown, after the data was replaced.
    pub(super) fn reset(&self) {
        self.is_known.store(false, Ordering::Release);
        self.bytes.store(0, Ordering::Relaxed);
    }

    /// Replaces the size, as after a split or a snapshot.
    pub(super) fn set(&self, bytes: u64) {
        self.bytes.store(bytes, Ordering::Relaxed);
        self.is_known.store(true, Ordering::Release);
    }

    pub(super) fn add(&self, bytes: u64) {
        self.bytes.update(Ordering::Relaxed, Ordering::Relaxed, |size| size.saturating_add(bytes));
    }

    /// Subtracts bytes that garbage collection removed.
    pub(super) fn remove(&self, bytes: u64) {
        self.bytes.update(Ordering::Relaxed, Ordering::Relaxed, |size| size.saturating_sub(bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_before_the_measurement_count() {
        let size = RangeSize::default();
        size.add(700);
        assert_eq!(size.get(), None, "the files are not measured yet");
        size.add_measured(0);
        assert_eq!(size.get(), Some(700));
        size.add_measured(5_000);
        assert_eq!(size.get(), Some(700), "measured already");
        size.remove(1_000);
        assert_eq!(size.get(), Some(0));
        size.add(30);
        size.set(9);
        assert_eq!(size.get(), Some(9));
        size.reset();
        size.add(3);
        size.add_measured(40);
        assert_eq!(size.get(), Some(43));
    }
}
