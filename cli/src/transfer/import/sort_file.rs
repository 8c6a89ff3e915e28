//! The temporary file of an external merge sort: sorted segments, one after the other, and their merge.
//!
//! Invariants: of the records of a key, the merge returns that of the last segment; it holds one buffer and one key of each segment.

use crate::support::exit::Failure;
use crate::support::output::milliseconds;
use crate::support::temporary::{PartReader, TemporaryFile};
use bytes::{Buf as _, Bytes};
use indicatif::{ProgressBar, ProgressBarIter};
use rangedb_cli_formats::Record;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::{self, BufRead as _, BufReader, Read};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

const WRITE_BUFFER_BYTES: usize = 1 << 20;
/// The read buffers of all segments together, and the largest one.
const READ_BUFFERS_BYTES: usize = 32 << 20;
const READ_BUFFER_BYTES_MAX: usize = 256 << 10;
/// A record is the length of its key (4 bytes) and the key, then this header and the value. The header has the length of
/// the value (4), whether there is a time to live (1), and its milliseconds (8).
const VALUE_HEADER_BYTES: usize = 13;

/// Clones share the file.
#[derive(Clone)]
pub struct SortFile {
    file: TemporaryFile,
    segments: Vec<Range<u64>>,
}

impl SortFile {
    /// The file takes at most `bytes_max`.
    pub fn create(folder: &Path, bytes_max: u64) -> io::Result<Self> {
        Ok(Self { file: TemporaryFile::create(folder, bytes_max)?, segments: Vec::new() })
    }

    pub const fn segments(&self) -> usize {
        self.segments.len()
    }

    fn size_bytes(&self) -> u64 {
        self.segments.last().map_or(0, |segment| segment.end)
    }

    /// Adds a segment of records with ascending keys. After an error, the file can only be merged.
    pub fn append(&mut self, records: &[Record]) -> io::Result<()> {
        let start = self.size_bytes();
        let end = write_records(&self.file, start, records).inspect_err(|_| {
            // Only frees the space; no merge reads these bytes.
            let _ = self.file.truncate(start);
        })?;
        self.segments.push(start..end);
        Ok(())
    }

    /// The last record of each key, in key order. `bar` begins again, and counts the bytes of this file.
    pub fn merge(&self, bar: &ProgressBar) -> Merge {
        bar.reset();
        bar.set_length(self.size_bytes());
        let buffer_bytes = (READ_BUFFERS_BYTES / self.segments().max(1)).min(READ_BUFFER_BYTES_MAX);
        let segments = self.segments.iter().cloned().map(|unread| {
            BufReader::with_capacity(buffer_bytes, bar.wrap_read(self.file.reader(unread)))
        });
        Merge {
            segments: segments.collect(),
            unopened: 0..self.segments(),
            keys: BinaryHeap::new(),
            repeated_key: None,
        }
    }
}

/// Returns the end of the records.
fn write_records(file: &TemporaryFile, mut offset: u64, records: &[Record]) -> io::Result<u64> {
    let length = |bytes: &Bytes| u32::try_from(bytes.len()).map_err(io::Error::other);
    let mut buffer = Vec::with_capacity(WRITE_BUFFER_BYTES);
    for Record { key, value, ttl } in records {
        buffer.extend_from_slice(&length(key)?.to_be_bytes());
        buffer.extend_from_slice(key);
        buffer.extend_from_slice(&length(value)?.to_be_bytes());
        buffer.push(ttl.is_some().into());
        buffer.extend_from_slice(&ttl.map_or(0, milliseconds).to_be_bytes());
        buffer.extend_from_slice(value);
        if buffer.len() >= WRITE_BUFFER_BYTES {
            offset = file.write_at(offset, &mut buffer)?;
        }
    }
    file.write_at(offset, &mut buffer)
}

pub struct Merge {
    segments: Vec<BufReader<ProgressBarIter<PartReader>>>,
    /// The segments whose first key has not been read.
    unopened: Range<usize>,
    /// The next key of each segment, with the segment's number. The smallest key is on top, that of the last segment first.
    keys: BinaryHeap<(Reverse<Bytes>, usize)>,
    /// The last key so far that several segments have.
    pub repeated_key: Option<Bytes>,
}

impl Merge {
    fn next_record(&mut self) -> io::Result<Option<Record>> {
        std::mem::take(&mut self.unopened).try_for_each(|number| self.read_key(number))?;
        let Some(record) = self.pop()? else { return Ok(None) };
        while self.keys.peek().is_some_and(|(Reverse(key), _)| *key == record.key) {
            self.repeated_key = self.pop()?.map(|earlier| earlier.key);
        }
        Ok(Some(record))
    }

    fn pop(&mut self) -> io::Result<Option<Record>> {
        let Some((Reverse(key), number)) = self.keys.pop() else { return Ok(None) };
        let (segment, mut header) = (&mut self.segments[number], [0; VALUE_HEADER_BYTES]);
        segment.read_exact(&mut header)?;
        let mut header = &header[..];
        let value = read_bytes(segment, header.get_u32())?;
        let ttl = (header.get_u8() != 0).then(|| Duration::from_millis(header.get_u64()));
        self.read_key(number)?;
        Ok(Some(Record { key, value, ttl }))
    }

    fn read_key(&mut self, number: usize) -> io::Result<()> {
        let (segment, mut length) = (&mut self.segments[number], [0; size_of::<u32>()]);
        if !segment.fill_buf()?.is_empty() {
            segment.read_exact(&mut length)?;
            self.keys.push((Reverse(read_bytes(segment, u32::from_be_bytes(length))?), number));
        }
        Ok(())
    }
}

impl Iterator for Merge {
    type Item = Result<Record, Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        let failure = |error| Failure::other(format!("cannot read the temporary file: {error}"));
        self.next_record().map_err(failure).transpose()
    }
}

fn read_bytes(segment: &mut impl Read, length: u32) -> io::Result<Bytes> {
    let mut bytes = vec![0; length as usize];
    segment.read_exact(&mut bytes)?;
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn the_merge_has_the_last_record_of_each_key() {
        let folder = tempfile::tempdir().unwrap();
        let mut file = SortFile::create(folder.path(), u64::MAX).unwrap();
        let mut expected = BTreeMap::new();
        for (step, value_bytes) in [(2, 0), (3, 9), (100, READ_BUFFER_BYTES_MAX + 1), (7, 300)] {
            let record = |at: u8| Record {
                key: vec![at, 0].into(),
                value: vec![at; value_bytes].into(),
                ttl: (step > 2).then(|| Duration::from_millis(at.into())),
            };
            let records: Vec<_> = (0..=255).step_by(step).map(record).collect();
            file.append(&records).unwrap();
            expected.extend(records.into_iter().map(|it| (it.key.clone(), it)));
        }
        let bar = ProgressBar::hidden();
        assert!(file.merge(&bar).map(Result::unwrap).eq(expected.into_values()));
        assert_eq!(Some(bar.position()), bar.length());
    }
}
