//! The record with the span of the write family that is being ingested (`docs/internals/storage-format.md`).

use crate::{EngineError, Family, Result, WriteBatch};

/// In the meta family. Ingestions take turns, so one key is enough.
pub(super) const KEY: &[u8] = &[0xfe];
const FORMAT: u8 = 1;

/// The batch that stores the record for `[start, end)`.
pub(super) fn record(start: &[u8], end: &[u8]) -> WriteBatch {
    let length = u32::try_from(start.len()).expect("keys have some kilobytes");
    let mut batch = WriteBatch::new();
    batch.put(Family::Meta, KEY, &[&[FORMAT][..], &length.to_be_bytes(), start, end].concat());
    batch
}

/// The batch that deletes the span of a record, and the record.
pub(super) fn revert(record: &[u8]) -> Result<WriteBatch> {
    let (start, end) = decode(record).ok_or_else(|| EngineError::Corruption {
        detail: "the record of an interrupted ingestion has an unknown format".to_owned(),
    })?;
    let mut batch = WriteBatch::new();
    batch.delete_span(Family::Write, start, end);
    batch.delete(Family::Meta, KEY);
    Ok(batch)
}

fn decode(record: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, bounds) = record.strip_prefix(&[FORMAT])?.split_first_chunk()?;
    bounds.split_at_checked(u32::from_be_bytes(*length) as usize)
}
