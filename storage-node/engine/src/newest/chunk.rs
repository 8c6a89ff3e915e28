//! The cached contents of one span.

use crate::{BatchOp, Family, Result, Snapshot, VERSION_BYTES, VersionEntry, without_version};
use bytes::Bytes;

/// The keys that one load reads.
pub(super) const LOADED_KEYS_MAX: usize = if cfg!(test) { 4 } else { 128 };
/// A chunk with more records is split.
const KEYS_MAX: usize = 2 * LOADED_KEYS_MAX;
/// The estimated memory of a record besides its bytes, and of a chunk besides its contents.
const ENTRY_OVERHEAD_BYTES: usize = 128;
const CHUNK_OVERHEAD_BYTES: usize = 256;

/// A key of the write family and its value, in one allocation.
#[derive(Clone)]
pub(super) struct Record {
    bytes: Bytes,
    key_len: usize,
}

impl Record {
    fn new(key: &[u8], value: &[u8]) -> Self {
        Self { bytes: [key, value].concat().into(), key_len: key.len() }
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.bytes[..self.key_len]
    }

    pub(super) fn value(&self) -> &[u8] {
        &self.bytes[self.key_len..]
    }

    pub(super) fn prefix(&self) -> &[u8] {
        without_version(self.key())
    }

    fn size(&self) -> usize {
        self.bytes.len() + ENTRY_OVERHEAD_BYTES
    }
}

/// A key of the span that is missing here is missing in the engine.
#[derive(Clone)]
pub(super) struct Chunk {
    /// Exclusive, and never inside the versions of a key.
    pub(super) end: Vec<u8>,
    /// The first record of every prefix, in key order.
    pub(super) records: Vec<Record>,
    /// Of the prefixes, by the indexes of `records`. A binary search would miss the processor's cache at each step.
    hashes: Vec<u32>,
    /// The memory of the records.
    content_bytes: usize,
}

impl Chunk {
    /// Reads the first keys of `[start, end)`.
    pub(super) fn load(snapshot: &dyn Snapshot, start: &[u8], mut end: Vec<u8>) -> Result<Self> {
        let mut records = Vec::new();
        let mut iter = snapshot.iterator(Family::Write, start, &end)?;
        let mut valid = iter.seek_to_first()?;
        while valid && records.len() < LOADED_KEYS_MAX {
            records.push(Record::new(iter.key(), iter.value()));
            valid = iter.next_prefix()?;
        }
        if valid {
            end = without_version(iter.key()).to_vec();
        }
        Ok(Self::new(end, records))
    }

    fn new(end: Vec<u8>, records: Vec<Record>) -> Self {
        let content_bytes = records.iter().map(Record::size).sum();
        let hashes = records.iter().map(|record| hash(record.prefix())).collect();
        Self { end, records, hashes, content_bytes }
    }

    /// The estimated memory. The start counts as much as the end.
    pub(super) fn bytes(&self) -> usize {
        self.content_bytes + 2 * self.end.len() + CHUNK_OVERHEAD_BYTES
    }

    /// The index of the first record at or after `key`.
    pub(super) fn position(&self, key: &[u8]) -> usize {
        self.records.partition_point(|record| record.key() < key)
    }

    pub(super) fn newest(&self, prefix: &[u8]) -> Option<VersionEntry> {
        let record = &self.records[self.find(prefix)?];
        let version = *record.key().last_chunk::<VERSION_BYTES>()?;
        Some(VersionEntry { version, value: record.bytes.slice(record.key_len..) })
    }

    fn find(&self, prefix: &[u8]) -> Option<usize> {
        let wanted = hash(prefix);
        let mut pairs = self.hashes.iter().zip(&self.records);
        pairs.position(|(hash, record)| *hash == wanted && record.prefix() == prefix)
    }

    /// Applies a change, which the chunk may contain already. False if the chunk must be dropped.
    pub(super) fn apply(&mut self, op: BatchOp<'_>) -> bool {
        match op {
            BatchOp::Put { key, value, .. } => {
                self.put(key, value);
                true
            }
            // The record that takes the place of the first one is not known here.
            BatchOp::Delete { key, .. } => {
                self.records.get(self.position(key)).is_none_or(|it| it.key() != key)
            }
            BatchOp::DeleteSpan { .. } => false,
        }
    }

    fn put(&mut self, key: &[u8], value: &[u8]) {
        let record = Record::new(key, value);
        match self.find(record.prefix()) {
            // Versions are not always written in their order.
            Some(at) if self.records[at].key() < key => {}
            Some(at) => {
                self.content_bytes = self.content_bytes + record.size() - self.records[at].size();
                self.records[at] = record;
            }
            None => {
                let at = self.position(key);
                self.hashes.insert(at, hash(record.prefix()));
                self.content_bytes += record.size();
                self.records.insert(at, record);
            }
        }
    }

    /// Takes the upper half of a chunk that has too many records. It starts at the new end of this one.
    pub(super) fn split_if_large(&mut self) -> Option<Self> {
        if self.records.len() <= KEYS_MAX {
            return None;
        }
        let records = self.records.split_off(self.records.len() / 2);
        self.records.shrink_to_fit();
        self.hashes.truncate(self.records.len());
        let end = std::mem::replace(&mut self.end, records[0].prefix().to_vec());
        let upper = Self::new(end, records);
        self.content_bytes -= upper.content_bytes;
        Some(upper)
    }
}

/// FNV-1a. A collision costs one comparison.
fn hash(prefix: &[u8]) -> u32 {
    prefix
        .iter()
        .fold(0x811c_9dc5, |hash: u32, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}
