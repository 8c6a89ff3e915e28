//! Removes the unsynced writes from the folder of a RocksDB engine whose process has ended.
//!
//! RocksDB syncs an ingested file, its link and the manifest before the ingestion returns, but not the write with the
//! applied index that follows. So a power cut can leave a file without that write until the next sync.
//! A kill hardly ever does, and an older copy of the folder has neither.

use anyhow::{Context as _, Result};
use std::fs::{self, File};
use std::path::Path;

/// A write-ahead log consists of blocks, and no fragment of a write crosses the end of a block.
const BLOCK_BYTES: usize = 32 << 10;
/// Of a fragment: four bytes of checksum, two of length, and its type.
const HEADER_BYTES: usize = 7;
/// The types of the fragments with which a write begins: a whole one, and the first of several.
const FIRST_FRAGMENTS: [u8; 2] = [1, 2];

/// Cuts the newest write-ahead log behind the last write that the engine knew to be synced. Returns the lost bytes.
/// Older logs stay whole, because a flush syncs them without the engine's knowledge.
pub fn cut(folder: &Path) -> Result<usize> {
    // The file is empty before the first sync.
    let record = fs::read(folder.join("SYNCED"))?;
    let synced = record.first_chunk::<8>().copied().map_or(0, u64::from_be_bytes);
    let files = fs::read_dir(folder)?.collect::<std::io::Result<Vec<_>>>()?;
    let paths = files.iter().map(fs::DirEntry::path);
    let logs = paths.filter(|path| path.extension().is_some_and(|it| it == "log"));
    let newest = logs.max().context("the engine has no log")?;
    let log = fs::read(&newest)?;
    let kept = first_write_after(&log, synced).unwrap_or(log.len());
    File::options().write(true).open(newest)?.set_len(kept as u64)?;
    Ok(log.len() - kept)
}

/// The offset of the first write with a larger sequence number, which is in its first eight bytes.
fn first_write_after(log: &[u8], sequence: u64) -> Option<usize> {
    let mut at: usize = 0;
    loop {
        if BLOCK_BYTES - at % BLOCK_BYTES < HEADER_BYTES {
            at = at.next_multiple_of(BLOCK_BYTES);
        }
        let (header, rest) = log.get(at..)?.split_first_chunk::<HEADER_BYTES>()?;
        let fragment = rest.get(..usize::from(u16::from_le_bytes([header[4], header[5]])))?;
        let number = fragment.first_chunk::<8>().copied().map(u64::from_le_bytes);
        if FIRST_FRAGMENTS.contains(&header[6]) && number > Some(sequence) {
            return Some(at);
        }
        at += HEADER_BYTES + fragment.len();
    }
}
