//! A sample of the keys, from which the size of a span is estimated without reading it. FoundationDB's byte sample
//! works the same way.
//!
//! An entry of `n` bytes is in the sample with the probability `n / SAMPLE_BYTES`, decided by the hash of its key, and
//! then stands for `SAMPLE_BYTES`. Larger entries are always in it, with their own size. The sample changes in the same
//! commit as the data.

use super::Raw;
use crate::Family;
use redb::{ReadOnlyTable, ReadableTable as _, TableDefinition, WriteTransaction};
use twox_hash::XxHash64;

/// The number of the family and the key, and the bytes that the entry stands for.
pub(super) const SAMPLES: TableDefinition<Raw, u64> = TableDefinition::new("samples");
/// The standard error for a span of 64 MiB is then 3 %.
pub(super) const SAMPLE_BYTES: u64 = 64 << 10;

/// The changes of the sample by one batch, in order; `None` removes a key.
#[derive(Default)]
pub(super) struct SampleChanges(Vec<(Vec<u8>, Option<u64>)>);

impl SampleChanges {
    /// Records that an entry has changed its size; `None`: it does not exist.
    pub(super) fn replace(
        &mut self,
        family: Family,
        key: &[u8],
        old_bytes: Option<usize>,
        new_bytes: Option<usize>,
    ) {
        if !family.is_range_data() {
            return;
        }
        let threshold = XxHash64::oneshot(0, key) % SAMPLE_BYTES;
        let weight = |bytes: Option<usize>| {
            let bytes = bytes? as u64;
            (bytes > threshold).then_some(bytes.max(SAMPLE_BYTES))
        };
        if weight(old_bytes) != weight(new_bytes) {
            self.0.push((sample_key(family, key), weight(new_bytes)));
        }
    }

    pub(super) fn store(self, transaction: &WriteTransaction) -> Result<(), redb::Error> {
        if self.0.is_empty() {
            return Ok(());
        }
        let mut samples = transaction.open_table(SAMPLES)?;
        for (key, weight) in self.0 {
            match weight {
                Some(weight) => samples.insert(key.as_slice(), weight)?,
                None => samples.remove(key.as_slice())?,
            };
        }
        Ok(())
    }
}

/// The estimated size of the keys and values of `[start, end)`.
pub(super) fn estimate(
    samples: &ReadOnlyTable<Raw, u64>,
    family: Family,
    (start, end): (&[u8], &[u8]),
) -> Result<u64, redb::Error> {
    let (start, end) = (sample_key(family, start), sample_key(family, end));
    let mut bytes = 0;
    for sample in samples.range(start.as_slice()..end.as_slice())? {
        bytes += sample?.1.value();
    }
    Ok(bytes)
}

fn sample_key(family: Family, key: &[u8]) -> Vec<u8> {
    [&[family as u8][..], key].concat()
}
