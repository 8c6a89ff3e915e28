//! A snapshot is a read transaction. No page that it shows is reused while it exists.

use super::iter::BTreeIter;
use super::samples::{self, SAMPLE_BYTES, SAMPLES};
use super::tree::Tree;
use super::{Raw, table_of};
use crate::{
    EngineError, Family, Iter, Result, Snapshot, VERSION_BYTES, VersionEntry, without_version,
};
use bytes::Bytes;
use redb::{
    ReadOnlyTable, ReadTransaction, ReadableDatabase as _, ReadableTable as _,
    ReadableTableMetadata as _,
};
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

/// Smaller spans are read to measure them, because they have few samples or none.
const MEASURED_BYTES_MAX: u64 = SAMPLE_BYTES;

pub(super) struct BTreeSnapshot {
    /// By [`Family::index`]. A table is opened when it is first read.
    tables: [OnceLock<ReadOnlyTable<Raw, Raw>>; Family::ALL.len()],
    /// If it could not begin, every read returns that error.
    transaction: Result<ReadTransaction>,
    /// The last field, so that the database closes after the transaction has ended.
    tree: Arc<Tree>,
}

impl BTreeSnapshot {
    pub(super) fn new(tree: Arc<Tree>) -> Self {
        let transaction = tree.read(|| Ok(tree.database.begin_read()?));
        Self { tables: Default::default(), transaction, tree }
    }

    /// Reads every page into the cache. Damage is recorded, and the pages behind it are read when they are needed.
    pub(super) fn load_pages(&self) -> Result<()> {
        let transaction = self.transaction()?;
        let families = Family::ALL.map(|family| {
            self.tree.read(|| Ok(transaction.open_table(table_of(family))?.stats()?))
        });
        let samples = self.tree.read(|| Ok(transaction.open_table(SAMPLES)?.stats()?));
        let mut errors = families.into_iter().chain([samples]).filter_map(Result::err);
        errors.find(|error| !error.is_corruption()).map_or(Ok(()), Err)
    }

    /// The size of the data of ranges in `[start, end)`; an estimate unless it is small in all families together.
    /// Damage is recorded, and a family that has it counts as empty.
    pub(super) fn span_bytes(&self, start: &[u8], end: &[u8]) -> u64 {
        if start >= end {
            return 0;
        }
        let families = Family::ALL.into_iter().filter(|family| family.is_range_data());
        let estimates: Vec<_> =
            families.filter_map(|it| Some((it, self.estimate(it, start, end).ok()?))).collect();
        let total: u64 = estimates.iter().map(|(_, bytes)| bytes).sum();
        if total > 4 * MEASURED_BYTES_MAX {
            return total;
        }
        let measure = |(family, estimated)| self.measure(family, start, end, estimated).ok();
        estimates.into_iter().filter_map(measure).sum()
    }

    fn estimate(&self, family: Family, start: &[u8], end: &[u8]) -> Result<u64> {
        let transaction = self.transaction()?;
        self.tree
            .read(|| samples::estimate(&transaction.open_table(SAMPLES)?, family, (start, end)))
    }

    fn measure(&self, family: Family, start: &[u8], end: &[u8], estimated: u64) -> Result<u64> {
        let (mut iter, mut measured) = (self.iterator(family, start, end)?, 0);
        iter.seek_to_first()?;
        while iter.valid() && measured < MEASURED_BYTES_MAX {
            measured += (iter.key().len() + iter.value().len()) as u64;
            iter.next()?;
        }
        Ok(if iter.valid() { estimated.max(measured) } else { measured })
    }

    fn transaction(&self) -> Result<&ReadTransaction> {
        self.transaction.as_ref().map_err(EngineError::clone)
    }

    fn table(&self, family: Family) -> Result<&ReadOnlyTable<Raw, Raw>> {
        let slot = &self.tables[family.index()];
        if let Some(table) = slot.get() {
            return Ok(table);
        }
        let transaction = self.transaction()?;
        let table = self.tree.read(|| Ok(transaction.open_table(table_of(family))?))?;
        Ok(slot.get_or_init(|| table))
    }
}

impl Snapshot for BTreeSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let table = self.table(family)?;
        self.tree.read(|| Ok(table.get(key)?.map(|value| Bytes::copy_from_slice(value.value()))))
    }

    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>> {
        keys.iter().map(|key| self.get(family, key)).collect()
    }

    fn iterator(&self, family: Family, lower: &[u8], upper: &[u8]) -> Result<Box<dyn Iter + '_>> {
        Ok(Box::new(BTreeIter::new(&self.tree, self.table(family)?, lower, upper)))
    }

    fn first_version(&self, family: Family, seek: &[u8]) -> Result<Option<VersionEntry>> {
        if !family.is_versioned() {
            let detail = format!("the keys of {family} have no versions");
            return Err(EngineError::Invalid { detail });
        }
        let table = self.table(family)?;
        self.tree.read(|| {
            let mut cursor = table.lower_bound(Bound::Included(seek))?;
            let Some((key, value)) = cursor.next()? else { return Ok(None) };
            let parts = key.value().split_last_chunk::<VERSION_BYTES>();
            let found = parts.filter(|(prefix, _)| *prefix == without_version(seek));
            let entry = found.map(|(_, version)| VersionEntry {
                version: *version,
                value: Bytes::copy_from_slice(value.value()),
            });
            Ok(entry)
        })
    }

    fn first_versions(&self, family: Family, seeks: &[&[u8]]) -> Result<Vec<Option<VersionEntry>>> {
        seeks.iter().map(|seek| self.first_version(family, seek)).collect()
    }
}
