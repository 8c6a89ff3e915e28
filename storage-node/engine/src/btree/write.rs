//! Applies a batch to the tables of a write transaction, with its effect on the samples and the footprint.

use super::samples::SampleChanges;
use super::space::Footprint;
use super::{Raw, table_of};
use crate::{BatchOp, Family, WriteBatch};
use redb::{Table, WriteTransaction};

/// Returns the footprint after the batch.
pub(super) fn apply(
    transaction: &WriteTransaction,
    batch: &WriteBatch,
    mut footprint: Footprint,
) -> Result<Footprint, redb::Error> {
    let mut tables: [Option<Table<'_, Raw, Raw>>; Family::ALL.len()] = Default::default();
    let mut samples = SampleChanges::default();
    for op in batch.sorted_changes() {
        let family = op.family();
        let table = match &mut tables[family.index()] {
            Some(table) => table,
            unopened => unopened.insert(transaction.open_table(table_of(family))?),
        };
        // The lengths of the value before and after the change.
        let mut count = |key: &[u8], old: Option<usize>, new: Option<usize>| {
            let (old, new) = (old.map(|it| key.len() + it), new.map(|it| key.len() + it));
            footprint.replace(old, new);
            samples.replace(family, key, old, new);
        };
        match op {
            BatchOp::Put { key, value, .. } => {
                let old = table.insert(key, value)?.map(|old| old.value().len());
                count(key, old, Some(value.len()));
            }
            BatchOp::Delete { key, .. } => {
                let old = table.remove(key)?.map(|old| old.value().len());
                count(key, old, None);
            }
            BatchOp::DeleteSpan { start, end, .. } => table.retain_in(start..end, |key, old| {
                count(key, Some(old.len()), None);
                false
            })?,
        }
    }
    samples.store(transaction)?;
    Ok(footprint)
}
