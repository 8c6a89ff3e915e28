//! Tells damage at the end of the log from a torn write (`docs/internals/damage.md`).
//!
//! raft-engine cuts its newest files at the first broken batch, whatever follows. So every batch carries a *sync mark*,
//! which says how far those files were synced before it was built. A mark has its own tag and checksum, so a start finds it
//! also behind a broken batch. What lies below the highest mark is never cut, and what is broken above it is a torn write.
//!
//! A mark is the tag, then file number and length of the append queue and of the rewrite queue, then a CRC-32 of all that.
//! All are big-endian; the tag has 8 bytes and the others 4.

use memchr::memmem;
use raft_engine::env::{FileSystem, Handle as _, Permission};
use rangedb_types::{FeatureGate, FeatureLevel};
use std::io::{self, Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The key of the marks, in a group of raft-engine that belongs to no replica.
pub(super) const MARK_KEY: &[u8] = b"s";
const TAG_BYTES: usize = 8;
const MARK_BYTES: usize = TAG_BYTES + 20;
const READ_BYTES: u64 = 1 << 20;
/// A batch of raft-engine begins with its length and the offset at which its entries end.
const BATCH_HEADER_BYTES: u64 = 16;

/// Of raft-engine's queues: that of new batches, and that of the entries which a purge has moved.
const EXTENSIONS: [&str; 2] = ["raftlog", "rewrite"];
pub(super) const APPEND_QUEUE: usize = 0;

/// A file of raft-engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogFile {
    pub queue: usize,
    pub number: u64,
}

impl LogFile {
    pub fn of(path: &Path) -> Option<Self> {
        let (number, extension) = path.file_name()?.to_str()?.split_once('.')?;
        let queue = EXTENSIONS.iter().position(|it| *it == extension)?;
        Some(Self { queue, number: number.parse().ok()? })
    }
}

/// How far a queue is on disk. The default says nothing, because files are numbered from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SyncedEnd {
    pub file: u64,
    pub bytes: u64,
}

/// What a log needs to write and to find sync marks.
#[derive(Clone, Debug)]
pub struct SyncMarks {
    /// Applications do not know it, so no stored value looks like a mark.
    tag: [u8; TAG_BYTES],
    levels: FeatureGate,
}

impl SyncMarks {
    /// `store_id` is the random id of the data folder.
    pub fn new(store_id: u128, levels: FeatureGate) -> Self {
        Self { tag: (store_id as u64).to_be_bytes(), levels }
    }

    /// `None` while the feature level has no marks. A number that is too large is stored as zero, which says nothing.
    pub(super) fn encode(&self, ends: [SyncedEnd; 2]) -> Option<Vec<u8>> {
        if !self.levels.is_active(FeatureLevel::SIXTH) {
            return None;
        }
        let mut mark = Vec::with_capacity(MARK_BYTES);
        mark.extend(self.tag);
        for end in ends {
            let stored = u32::try_from(end.file).ok().zip(u32::try_from(end.bytes).ok());
            let (file, bytes) = stored.unwrap_or_default();
            mark.extend([file, bytes].map(u32::to_be_bytes).as_flattened());
        }
        mark.extend(crc32fast::hash(&mark).to_be_bytes());
        Some(mark)
    }

    /// The highest ends that the marks of a file name.
    fn find(&self, mut file: impl Read) -> io::Result<[SyncedEnd; 2]> {
        let (mut highest, mut bytes) = ([SyncedEnd::default(); 2], Vec::new());
        while file.by_ref().take(READ_BYTES).read_to_end(&mut bytes)? > 0 {
            for ends in memmem::find_iter(&bytes, &self.tag).filter_map(|at| decode(&bytes[at..])) {
                highest = [0, 1].map(|queue| highest[queue].max(ends[queue]));
            }
            // A mark may continue in the next part.
            bytes.drain(..bytes.len().saturating_sub(MARK_BYTES));
        }
        Ok(highest)
    }
}

fn decode(bytes: &[u8]) -> Option<[SyncedEnd; 2]> {
    let (mark, checksum) = bytes.get(..MARK_BYTES)?.split_last_chunk()?;
    let (numbers, _) = mark[TAG_BYTES..].as_chunks::<4>();
    let number = |at: usize| u64::from(u32::from_be_bytes(numbers[at]));
    let ends = [0, 2].map(|at| SyncedEnd { file: number(at), bytes: number(at + 1) });
    (crc32fast::hash(mark) == u32::from_be_bytes(*checksum)).then_some(ends)
}

/// Prepares the files for raft-engine's recovery, and returns how far each queue is known to have been synced. That
/// includes all files but the newest, because a file is synced before the next one is begun.
pub(super) fn prepare_files<F: FileSystem>(
    file_system: &F,
    folder: &Path,
    marks: Option<&SyncMarks>,
) -> io::Result<[SyncedEnd; 2]> {
    let newest = newest_files(folder)?;
    let mut ends = newest.each_ref().map(|(file, _)| SyncedEnd { file: *file, bytes: 0 });
    let Some(marks) = marks.filter(|_| ends[APPEND_QUEUE].file > 0) else { return Ok(ends) };
    let open = |queue: usize| file_system.open(&newest[queue].1, Permission::ReadWrite);
    let appended = Arc::new(open(APPEND_QUEUE)?);
    let marked = marks.find(file_system.new_reader(Arc::clone(&appended))?)?;
    for (queue, end) in ends.iter_mut().enumerate() {
        if marked[queue] > *end {
            if marked[queue].file > end.file
                || marked[queue].bytes > open(queue)?.file_size()? as u64
            {
                return Err(damage(
                    LogFile { queue, number: marked[queue].file },
                    "its end is missing",
                ));
            }
            *end = marked[queue];
        }
    }
    if let synced @ 1.. = ends[APPEND_QUEUE].bytes
        && let Some(torn) = find_torn_entries(file_system, &appended, synced)?
    {
        tracing::info!(offset = torn, "cut a torn write off the raft log");
        appended.truncate(usize::try_from(torn).map_err(io::Error::other)?)?;
        appended.sync()?;
    }
    Ok(ends)
}

/// The error for a file that has lost synced writes.
pub(super) fn damage(file: LogFile, what: &str) -> io::Error {
    let name = format!("{:016}.{}", file.number, EXTENSIONS[file.queue]);
    io::Error::new(io::ErrorKind::InvalidData, format!("the synced file {name} is damaged: {what}"))
}

/// The number and the path of each queue's newest file; zero if it has none.
fn newest_files(folder: &Path) -> io::Result<[(u64, PathBuf); 2]> {
    let mut newest: [(u64, PathBuf); 2] = Default::default();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if let Some(file) = LogFile::of(&path).filter(|it| it.number > newest[it.queue].0) {
            newest[file.queue] = (file.number, path);
        }
    }
    Ok(newest)
}

/// The offset of the first batch from `start` on whose entries are broken. raft-engine checks only those of the last batch,
/// and would report the others as damaged when they are read. It does find broken headers and footers.
fn find_torn_entries<F: FileSystem>(
    file_system: &F,
    file: &Arc<F::Handle>,
    mut start: u64,
) -> io::Result<Option<u64>> {
    let (size, mut reader) = (file.file_size()? as u64, file_system.new_reader(Arc::clone(file))?);
    while start + BATCH_HEADER_BYTES <= size {
        let mut header = [[0; 8]; 2];
        reader.seek(SeekFrom::Start(start))?;
        reader.read_exact(header.as_flattened_mut())?;
        // The lowest byte of the length names the compression.
        let (length, entries_end) =
            (u64::from_be_bytes(header[0]) >> 8, u64::from_be_bytes(header[1]));
        if !(BATCH_HEADER_BYTES..=length).contains(&entries_end) || start + length > size {
            break;
        }
        let mut block = Vec::new();
        reader.by_ref().take(entries_end - BATCH_HEADER_BYTES).read_to_end(&mut block)?;
        if let Some((entries, checksum)) = block.split_last_chunk()
            && crc32fast::hash(entries) != u32::from_le_bytes(*checksum)
        {
            return Ok(Some(start));
        }
        start += length;
    }
    Ok(None)
}
