//! The estimated size of a replica's data.

use parking_lot::Mutex;

/// The size of a replica's data at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CountedSize {
    pub bytes: u64,
    /// False until the files are measured. `bytes` then has only the writes since the start.
    pub is_known: bool,
    /// The bytes that were estimated, added or removed since the size was last compared with the data.
    pub unchecked_bytes: u64,
    /// Rises whenever the size is replaced.
    generation: u64,
}

/// Bytes of keys, versions and values, including all versions: measured once, then updated with every write.
///
/// The count drifts. Writes before the measurement count twice once they are in files, the measurement assumes the mean
/// compression, and resolved intents are never subtracted. So a leader [corrects](Self::correct) it now and then.
#[derive(Default)]
pub(super) struct RangeSize {
    counted: Mutex<CountedSize>,
    /// The index of the last split, and the largest size before a split.
    split: Mutex<(u64, u64)>,
}

impl CountedSize {
    const fn replace(&mut self, bytes: u64, unchecked_bytes: u64) {
        *self = Self { bytes, is_known: true, unchecked_bytes, generation: self.generation + 1 };
    }
}

impl RangeSize {
    /// `None` until the size is measured.
    pub(super) fn get(&self) -> Option<u64> {
        let counted = self.counted();
        counted.is_known.then_some(counted.bytes)
    }

    pub(super) fn counted(&self) -> CountedSize {
        *self.counted.lock()
    }

    /// Adds the size of the files, unless the size is already known.
    pub(super) fn add_measured(&self, bytes: u64) {
        let mut counted = self.counted.lock();
        if !counted.is_known {
            let bytes = counted.bytes.saturating_add(bytes);
            counted.replace(bytes, bytes);
        }
    }

    /// Makes the size unknown, after the data was replaced.
    pub(super) fn reset(&self) {
        let mut counted = self.counted.lock();
        *counted = CountedSize { generation: counted.generation + 1, ..CountedSize::default() };
    }

    /// Replaces the size, as after a split or a snapshot.
    pub(super) fn set(&self, bytes: u64) {
        self.counted.lock().replace(bytes, 0);
    }

    /// The data had `bytes` when the count was `before`. Later writes stay counted. Has no effect if the size was replaced
    /// since, because the range may have other bounds.
    pub(super) fn correct(&self, before: CountedSize, bytes: u64) {
        let mut counted = self.counted.lock();
        if counted.generation == before.generation {
            let bytes = counted.bytes.saturating_add(bytes).saturating_sub(before.bytes);
            let unchecked_bytes = counted.unchecked_bytes.saturating_sub(before.unchecked_bytes);
            counted.replace(bytes, unchecked_bytes);
        }
    }

    pub(super) fn add(&self, bytes: u64) {
        let mut counted = self.counted.lock();
        counted.bytes = counted.bytes.saturating_add(bytes);
        counted.unchecked_bytes = counted.unchecked_bytes.saturating_add(bytes);
    }

    /// Subtracts bytes that garbage collection removed.
    pub(super) fn remove(&self, bytes: u64) {
        let mut counted = self.counted.lock();
        counted.bytes = counted.bytes.saturating_sub(bytes);
        counted.unchecked_bytes = counted.unchecked_bytes.saturating_add(bytes);
    }

    pub(super) fn add_unchecked(&self, bytes: u64) {
        let mut counted = self.counted.lock();
        counted.unchecked_bytes = counted.unchecked_bytes.saturating_add(bytes);
    }

    /// Applies the split at this log index.
    pub(super) fn split(&self, index: u64, left_bytes: u64) {
        let before = self.get().unwrap_or(u64::MAX);
        let mut split = self.split.lock();
        *split = (index, split.1.max(before));
        self.set(left_bytes);
    }

    /// The data that snapshots must bring to a follower whose log ends at `index`. One that misses a split needs all its
    /// parts. A range that is not measured yet may have any size.
    pub(super) fn bytes_since(&self, index: u64) -> u64 {
        let (split_index, split_bytes) = *self.split.lock();
        let bytes = self.get().unwrap_or(u64::MAX);
        if index < split_index { bytes.max(split_bytes) } else { bytes }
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

    #[test]
    fn a_correction_keeps_later_writes_and_does_not_outlast_a_split() {
        let size = RangeSize::default();
        size.add_measured(900);
        size.remove(100);
        let before = size.counted();
        assert_eq!((before.bytes, before.unchecked_bytes), (800, 1_000));
        size.add(7);
        size.correct(before, 50);
        size.correct(before, 50);
        let after = size.counted();
        assert_eq!((after.bytes, after.unchecked_bytes), (57, 7));
        size.split(20, 30);
        size.correct(after, 5_000);
        assert_eq!(size.get(), Some(30));
    }

    #[test]
    fn a_follower_that_misses_a_split_needs_all_its_parts() {
        let size = RangeSize::default();
        size.set(4_000);
        size.split(20, 250);
        assert_eq!([19, 20].map(|index| size.bytes_since(index)), [4_000, 250]);
    }
}
