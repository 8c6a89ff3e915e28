//! Records up to which sequence number the write-ahead log is known to be on disk.
//!
//! Recovery ends at the first unreadable write. After a power failure, only writes that were never synced may be
//! unreadable. If a synced write is, the disk has lost or changed it; RocksDB cannot distinguish the two cases and
//! would drop all later writes without an error. Therefore the sequence number that each sync has reached is stored
//! in a file, and a database that ends before it is refused.
//!
//! The file is written after the sync, and is not synced itself: its number may be too small, but never too large.

use super::open::from_io;
use crate::{EngineError, Result};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// A file in the database's folder. RocksDB ignores files with unknown names.
const FILE: &str = "SYNCED";
/// The sequence number and its complement, 64 bits each, big-endian.
const RECORD_BYTES: usize = 16;

/// The newest sequence number that is known to be on disk.
pub(super) struct SyncedSequence {
    path: PathBuf,
    file: File,
    newest: Mutex<u64>,
}

impl SyncedSequence {
    /// Reads the stored number of a database that was just recovered up to `recovered`. Fails with `Corruption` if a
    /// synced write is missing.
    pub(super) fn open(folder: &Path, recovered: u64) -> Result<Self> {
        let path = folder.join(FILE);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        let file = options.open(&path).map_err(|error| from_io(&path, &error))?;
        let mut record = [0; RECORD_BYTES];
        // A new file is empty, and a torn record is ignored.
        let newest = file.read_exact_at(&mut record, 0).ok().and_then(|()| decode(record));
        let newest = newest.unwrap_or(0);
        if newest > recovered {
            return Err(EngineError::Corruption {
                detail: format!(
                    "{} ends at write {recovered}, and writes up to {newest} had been synced: its log \
                     is damaged",
                    folder.display()
                ),
            });
        }
        Ok(Self { path, file, newest: Mutex::new(newest) })
    }

    /// Stores that everything up to this sequence number is on disk.
    pub(super) fn raise(&self, synced: u64) -> Result<()> {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        if synced <= *newest {
            return Ok(());
        }
        let written = self.file.write_all_at(&encode(synced), 0);
        written.map_err(|error| from_io(&self.path, &error))?;
        *newest = synced;
        Ok(())
    }
}

fn encode(sequence: u64) -> [u8; RECORD_BYTES] {
    let mut record = [0; RECORD_BYTES];
    record[..8].copy_from_slice(&sequence.to_be_bytes());
    record[8..].copy_from_slice(&(!sequence).to_be_bytes());
    record
}

fn decode(record: [u8; RECORD_BYTES]) -> Option<u64> {
    let (numbers, _) = record.as_chunks::<8>();
    let [sequence, complement] = [numbers[0], numbers[1]].map(u64::from_be_bytes);
    (sequence == !complement).then_some(sequence)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_synced_write_is_refused() {
        let dir = tempfile::tempdir().expect("a folder");
        let sequence = SyncedSequence::open(dir.path(), 0).expect("new");
        sequence.raise(7).expect("written");
        sequence.raise(5).expect("an older sync that ended later");
        drop(sequence);
        for recovered in [7, 9] {
            SyncedSequence::open(dir.path(), recovered).expect("nothing is missing");
        }
        let refused = SyncedSequence::open(dir.path(), 6).err().expect("one write is missing");
        assert!(refused.is_corruption(), "{refused}");
    }

    #[test]
    fn a_torn_record_is_ignored() {
        let dir = tempfile::tempdir().expect("a folder");
        let torn = [&encode(9)[..8], &encode(4)[8..]].concat();
        for record in [&encode(9)[..11], &torn[..], &[0; RECORD_BYTES][..]] {
            std::fs::write(dir.path().join(FILE), record).expect("written");
            SyncedSequence::open(dir.path(), 0).expect("the record is ignored");
        }
    }
}
