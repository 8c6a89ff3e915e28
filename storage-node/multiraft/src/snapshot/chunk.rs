//! The chunks of a snapshot: filling them, computing totals and verifying them.

use super::Result;
use super::SnapshotError::{Aborted, Invalid};
use rangedb_engine::{Engine, Family, Snapshot};
use rangedb_mvcc::{FamilySpan, replicated_spans};
use rangedb_proto::internal::v1 as wire;
use rangedb_types::RangeDescriptor;

/// The snapshot format that this release sends and reads.
pub(super) const FORMAT: u32 = 1;
/// Target size of a chunk; a larger entry has a chunk of its own.
const CHUNK_BYTES: usize = 256 << 10;

/// The counts and the checksum that follow a snapshot's last chunk. The receiver compares them with what has arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub chunks: u64,
    pub bytes: u64,
    /// CRC-32 over the chunks' checksums, in order.
    pub checksum: u32,
}

/// Computes the totals of consecutive chunks.
#[derive(Default)]
pub(super) struct Sum {
    chunks: u64,
    bytes: u64,
    checksum: crc32fast::Hasher,
}

impl Sum {
    /// The number of chunks so far, which is the sequence number of the next one.
    pub fn chunks(&self) -> u64 {
        self.chunks
    }

    pub fn add(&mut self, entries: &[u8], checksum: u32) {
        self.chunks += 1;
        self.bytes += entries.len() as u64;
        self.checksum.update(&checksum.to_be_bytes());
    }

    pub fn totals(&self) -> Totals {
        let Self { chunks, bytes, checksum } = self;
        Totals { chunks: *chunks, bytes: *bytes, checksum: checksum.clone().finalize() }
    }
}

/// Reads a range from an engine snapshot and passes it to `emit` in chunks, until `emit` returns false.
///
/// Fails if `emit` stops early.
pub(super) fn read_range(
    data: &dyn Snapshot,
    range: &RangeDescriptor,
    mut emit: impl FnMut(wire::SnapshotChunk) -> bool,
) -> Result<Totals> {
    let mut sum = Sum::default();
    let mut flush = |family: Family, entries: &mut Vec<u8>| {
        if entries.is_empty() {
            return true;
        }
        let entries = std::mem::take(entries);
        let checksum = crc32fast::hash(&entries);
        let sequence = sum.chunks();
        sum.add(&entries, checksum);
        let entries = entries.into();
        emit(wire::SnapshotChunk { sequence, family: family.number(), entries, checksum })
    };
    for span in replicated_spans(range) {
        let mut iter = data.iterator(span.family, &span.lower, &span.upper)?;
        let mut entries = Vec::new();
        let mut valid = iter.seek_to_first()?;
        while valid {
            let (key, value) = (iter.key(), iter.value());
            let size = key.len() + value.len() + 8;
            if entries.len() + size > CHUNK_BYTES && !flush(span.family, &mut entries) {
                return Err(Aborted);
            }
            put(&mut entries, key);
            put(&mut entries, value);
            valid = iter.next()?;
        }
        if !flush(span.family, &mut entries) {
            return Err(Aborted);
        }
    }
    Ok(sum.totals())
}

fn put(entries: &mut Vec<u8>, bytes: &[u8]) {
    let length = u32::try_from(bytes.len()).expect("keys and values are limited far below 4 GiB");
    entries.extend_from_slice(&length.to_be_bytes());
    entries.extend_from_slice(bytes);
}

/// The next key and value of a chunk.
fn next<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let key = take(rest)?;
    let value = take(rest)?;
    Some((key, value))
}

fn take<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, after) = rest.split_first_chunk::<4>()?;
    let (bytes, after) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    *rest = after;
    Some(bytes)
}

/// Verifies the chunks of one range in their order.
pub(super) struct Verifier {
    /// The range's key spans in each column family, in the order in which a snapshot contains them.
    spans: Vec<FamilySpan>,
    at: usize,
    last_key: Vec<u8>,
    sum: Sum,
}

impl Verifier {
    pub fn new(range: &RangeDescriptor) -> Self {
        Self { spans: replicated_spans(range), at: 0, last_key: Vec::new(), sum: Sum::default() }
    }

    pub fn totals(&self) -> Totals {
        self.sum.totals()
    }

    /// Verifies a chunk and passes its entries to `each`.
    pub fn check(
        &mut self,
        chunk: &ChunkRef<'_>,
        mut each: impl FnMut(Family, &[u8], &[u8]) -> Result<()>,
    ) -> Result<()> {
        let (sequence, expected) = (chunk.sequence, self.sum.chunks());
        if sequence != expected {
            return Err(Invalid(format!("received chunk {sequence} instead of chunk {expected}")));
        }
        if crc32fast::hash(chunk.entries) != chunk.checksum {
            return Err(Invalid(format!("the checksum of chunk {sequence} does not match")));
        }
        self.enter(chunk.family)?;
        let mut rest = chunk.entries;
        while !rest.is_empty() {
            let (key, value) =
                next(&mut rest).ok_or_else(|| Invalid(format!("chunk {sequence} is cut short")))?;
            self.check_key(key)?;
            each(self.spans[self.at].family, key, value)?;
        }
        self.sum.add(chunk.entries, chunk.checksum);
        Ok(())
    }

    /// Moves to the family of a chunk: families follow one another in order.
    fn enter(&mut self, family: u32) -> Result<()> {
        let ahead = self.spans[self.at..].iter().position(|span| span.family.number() == family);
        match ahead {
            Some(0) => Ok(()),
            Some(skipped) => {
                self.at += skipped;
                self.last_key.clear();
                Ok(())
            }
            None => Err(Invalid(format!("a chunk of family {family} is out of order"))),
        }
    }

    fn check_key(&mut self, key: &[u8]) -> Result<()> {
        let span = &self.spans[self.at];
        if key < span.lower.as_slice() || key >= span.upper.as_slice() {
            return Err(Invalid(format!("a key of {} lies outside of the range", span.family)));
        }
        if !self.last_key.is_empty() && key <= self.last_key.as_slice() {
            return Err(Invalid(format!("the keys of {} do not ascend", span.family)));
        }
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        Ok(())
    }
}

/// A borrowed chunk, from a message or from a staged file.
pub(super) struct ChunkRef<'a> {
    pub sequence: u64,
    pub family: u32,
    pub entries: &'a [u8],
    pub checksum: u32,
}

impl<'a> From<&'a wire::SnapshotChunk> for ChunkRef<'a> {
    fn from(chunk: &'a wire::SnapshotChunk) -> Self {
        Self {
            sequence: chunk.sequence,
            family: chunk.family,
            entries: &chunk.entries,
            checksum: chunk.checksum,
        }
    }
}

/// True if a range contains no data, so that there is nothing to clear.
pub(super) fn is_empty(engine: &dyn Engine, range: &RangeDescriptor) -> Result<bool> {
    let data = engine.snapshot();
    for span in replicated_spans(range) {
        let mut iter = data.iterator(span.family, &span.lower, &span.upper)?;
        if iter.seek_to_first()? {
            return Ok(false);
        }
    }
    Ok(true)
}
