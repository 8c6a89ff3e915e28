//! The temporary file of an external merge sort: sorted segments, one after the other, and their merge.
//!
//! Invariants: the file has no name while it has records, so it ends with the process; of the records of a key, the merge
//! returns that of the last segment; it holds one buffer and one key of each segment.

use super::temporary;
use crate::support::exit::Failure;
use crate::support::output::milliseconds;
use bytes::{Buf as _, Bytes};
use indicatif::ProgressBar;
use rangedb_cli_formats::Record;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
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
    file: Arc<File>,
    segments: Vec<Range<u64>>,
    bytes_max: u64,
}

impl SortFile {
    /// The file takes at most `bytes_max`.
    pub fn create(folder: &Path, bytes_max: u64) -> io::Result<Self> {
        let (file, space_bytes) = temporary::create(folder)?;
        let bytes_max = bytes_max.min(space_bytes);
        Ok(Self { file: Arc::new(file), segments: Vec::new(), bytes_max })
    }

    pub const fn segments(&self) -> usize {
        self.segments.len()
    }

    fn size_bytes(&self) -> u64 {
        self.segments.last().map_or(0, |segment| segment.end)
    }

    /// Adds a segment of records with ascending keys. After an error, the file can only be merged.
    pub fn append(&mut self, records: &[Record]) -> io::Result<()> {
        let bytes =
            |it: &Record| size_of::<u32>() + it.key.len() + VALUE_HEADER_BYTES + it.value.len();
        let start = self.size_bytes();
        let end = start + records.iter().map(bytes).sum::<usize>() as u64;
        if end > self.bytes_max {
            return Err(io::Error::other("the records need more than half of the free space"));
        }
        if let Err(error) = write_records(&self.file, records) {
            // Only frees the space; no merge reads these bytes.
            let _ = self.file.set_len(start);
            return Err(error);
        }
        self.segments.push(start..end);
        Ok(())
    }

    /// The last record of each key, in key order. `bar` begins again, and counts the bytes of this file.
    pub fn merge(&self, bar: &ProgressBar) -> Merge {
        bar.reset();
        bar.set_length(self.size_bytes());
        let buffer_bytes = (READ_BUFFERS_BYTES / self.segments().max(1)).min(READ_BUFFER_BYTES_MAX);
        let segments = self.segments.iter().cloned().map(|unread| {
            let segment = Segment { file: Arc::clone(&self.file), unread, bar: bar.clone() };
            BufReader::with_capacity(buffer_bytes, segment)
        });
        Merge {
            segments: segments.collect(),
            unopened: 0..self.segments(),
            keys: BinaryHeap::new(),
        }
    }
}

fn write_records(file: &File, records: &[Record]) -> io::Result<()> {
    let length = |bytes: &Bytes| u32::try_from(bytes.len()).map_err(io::Error::other);
    let mut file = BufWriter::with_capacity(WRITE_BUFFER_BYTES, file);
    for Record { key, value, ttl } in records {
        file.write_all(&length(key)?.to_be_bytes())?;
        file.write_all(key)?;
        file.write_all(&length(value)?.to_be_bytes())?;
        file.write_all(&[ttl.is_some().into()])?;
        file.write_all(&ttl.map_or(0, milliseconds).to_be_bytes())?;
        file.write_all(value)?;
    }
    file.flush()
}

struct Segment {
    file: Arc<File>,
    unread: Range<u64>,
    bar: ProgressBar,
}

impl Read for Segment {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.unread.end - self.unread.start).unwrap_or(usize::MAX);
        let count = buffer.len().min(left);
        self.file.read_exact_at(&mut buffer[..count], self.unread.start)?;
        self.unread.start += count as u64;
        self.bar.inc(count as u64);
        Ok(count)
    }
}

pub struct Merge {
    segments: Vec<BufReader<Segment>>,
    /// The segments whose first key has not been read.
    unopened: Range<usize>,
    /// The next key of each segment, with the segment's number. The smallest key is on top, that of the last segment first.
    keys: BinaryHeap<(Reverse<Bytes>, usize)>,
}

impl Merge {
    fn next_record(&mut self) -> io::Result<Option<Record>> {
        std::mem::take(&mut self.unopened).try_for_each(|number| self.read_key(number))?;
        let Some(record) = self.pop()? else { return Ok(None) };
        while self.keys.peek().is_some_and(|(Reverse(key), _)| *key == record.key) {
            self.pop()?;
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
    use std::os::unix::fs::MetadataExt as _;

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

    #[test]
    fn the_file_is_private_and_has_no_name() {
        let folder = tempfile::tempdir().unwrap();
        let file = SortFile::create(folder.path(), u64::MAX).unwrap();
        assert_eq!(file.file.metadata().unwrap().mode() & 0o077, 0);
        assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    }
}
