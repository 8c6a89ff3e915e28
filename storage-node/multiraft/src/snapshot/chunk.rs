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
pub(super) type Totals = wire::SnapshotEnd;

fn add_chunk(totals: &mut Totals, chunk: &wire::SnapshotChunk) {
    let mut checksum = crc32fast::Hasher::new_with_initial(totals.checksum);
    checksum.update(&chunk.checksum.to_be_bytes());
    totals.checksum = checksum.finalize();
    totals.chunks += 1;
    totals.bytes += chunk.entries.len() as u64;
}

/// Where a chunk begins. The default is the first chunk.
#[derive(Clone, Default)]
pub(super) struct ChunkStart {
    /// Of the chunks before it.
    pub totals: Totals,
    /// The position of its family among the range's replicated spans, and its first key.
    span: usize,
    key: Vec<u8>,
}

/// [`read_range_from`] the first chunk.
#[cfg(test)]
pub(super) fn read_range(
    data: &dyn Snapshot,
    range: &RangeDescriptor,
    mut emit: impl FnMut(wire::SnapshotChunk) -> bool,
) -> Result<Totals> {
    read_range_from(data, range, &ChunkStart::default(), |chunk, _| emit(chunk))
}

/// Reads a range from an engine snapshot and passes it to `emit` in chunks, until `emit` returns false.
///
/// Fails if `emit` stops early.
pub(super) fn read_range_from(
    data: &dyn Snapshot,
    range: &RangeDescriptor,
    from: &ChunkStart,
    mut emit: impl FnMut(wire::SnapshotChunk, ChunkStart) -> bool,
) -> Result<Totals> {
    let mut totals = from.totals;
    let mut flush = |at: usize, family: Family, entries: &mut Vec<u8>| {
        let Some(key) = take(&mut &entries[..]).map(<[u8]>::to_vec) else { return true };
        let start = ChunkStart { totals, span: at, key };
        let chunk = wire::SnapshotChunk {
            sequence: totals.chunks,
            family: family.number(),
            checksum: crc32fast::hash(entries),
            entries: std::mem::take(entries).into(),
        };
        add_chunk(&mut totals, &chunk);
        emit(chunk, start)
    };
    for (at, span) in replicated_spans(range).into_iter().enumerate().skip(from.span) {
        let mut iter = data.iterator(span.family, &span.lower, &span.upper)?;
        let mut entries = Vec::new();
        let is_resumed = at == from.span && !from.key.is_empty();
        let mut valid = if is_resumed { iter.seek(&from.key)? } else { iter.seek_to_first()? };
        while valid {
            let (key, value) = (iter.key(), iter.value());
            let size = key.len() + value.len() + 8;
            if entries.len() + size > CHUNK_BYTES && !flush(at, span.family, &mut entries) {
                return Err(Aborted);
            }
            put(&mut entries, key);
            put(&mut entries, value);
            valid = iter.next()?;
        }
        if !flush(at, span.family, &mut entries) {
            return Err(Aborted);
        }
    }
    Ok(totals)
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
    pub totals: Totals,
}

impl Verifier {
    pub fn new(range: &RangeDescriptor) -> Self {
        Self {
            spans: replicated_spans(range),
            at: 0,
            last_key: Vec::new(),
            totals: Totals::default(),
        }
    }

    /// Verifies a chunk and passes its entries to `each`.
    pub fn check(
        &mut self,
        chunk: &wire::SnapshotChunk,
        mut each: impl FnMut(Family, &[u8], &[u8]) -> Result<()>,
    ) -> Result<()> {
        let (sequence, expected) = (chunk.sequence, self.totals.chunks);
        if sequence != expected {
            return Err(Invalid(format!("received chunk {sequence} instead of chunk {expected}")));
        }
        if crc32fast::hash(&chunk.entries) != chunk.checksum {
            return Err(Invalid(format!("the checksum of chunk {sequence} does not match")));
        }
        self.enter(chunk.family)?;
        let mut rest = &chunk.entries[..];
        while !rest.is_empty() {
            let (key, value) =
                next(&mut rest).ok_or_else(|| Invalid(format!("chunk {sequence} is cut short")))?;
            self.check_key(key)?;
            each(self.spans[self.at].family, key, value)?;
        }
        add_chunk(&mut self.totals, chunk);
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
        key.clone_into(&mut self.last_key);
        Ok(())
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
