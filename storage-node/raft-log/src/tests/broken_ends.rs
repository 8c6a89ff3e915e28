//! Damage against torn writes, in the newest files of the log.

use super::*;
use std::path::PathBuf;

const PAYLOAD_BYTES: usize = 2_000;
/// The magic number, version and alignment with which a file begins.
const FILE_HEADER_BYTES: usize = 69;

fn newest_file(folder: &Path, extension: &str) -> PathBuf {
    let files = std::fs::read_dir(folder).expect("listed").map(|it| it.expect("listed").path());
    files.filter(|it| it.extension().is_some_and(|it| it == extension)).max().expect("a file")
}

/// Writes the entries 1 to 9, one in each batch, and syncs the first five. Changes the batch of one entry, and returns the last
/// entry after a start.
fn last_entry_after(broken: usize, change: fn(&mut [u8])) -> Result<u64, LogError> {
    let (dir, disk) = (tempfile::tempdir().expect("a folder"), FaultFileSystem::new());
    let log = open(dir.path(), &disk)?;
    for index in 1..=9 {
        log.write(append(REPLICA, vec![entry(index, 1, PAYLOAD_BYTES)]), index <= 5)?;
    }
    drop(log);
    let path = newest_file(dir.path(), "raftlog");
    let mut bytes = std::fs::read(&path).expect("read");
    let batch_bytes = (bytes.len() - FILE_HEADER_BYTES) / 9;
    change(&mut bytes[FILE_HEADER_BYTES + (broken - 1) * batch_bytes..][..batch_bytes]);
    std::fs::write(&path, &bytes).expect("written");
    let log = open(dir.path(), &disk).inspect_err(|_| {
        assert_eq!(std::fs::read(&path).expect("read"), bytes, "a damaged file is kept");
    })?;
    let last = log.load(REPLICA)?.expect("stored").last_index;
    log.entries(REPLICA, 1, last + 1, u64::MAX).map(|_| last)
}

const FLIP_LENGTH: fn(&mut [u8]) = |batch| batch[4] ^= 1;
const ZERO_BATCH: fn(&mut [u8]) = |batch| batch.fill(0);
const ZERO_SECTOR: fn(&mut [u8]) = |batch| batch[512..1024].fill(0);

#[test]
fn a_broken_batch_is_damage_if_a_later_one_shows_that_it_was_synced() {
    for broken in [1, 3, 5] {
        for change in [FLIP_LENGTH, ZERO_BATCH] {
            let result = last_entry_after(broken, change);
            assert!(matches!(result, Err(LogError::Open { .. })), "{broken}: {result:?}");
        }
        let result = last_entry_after(broken, ZERO_SECTOR);
        assert!(matches!(result, Err(LogError::Damaged { .. })), "{broken}: {result:?}");
    }
}

#[test]
fn a_hole_in_the_unsynced_end_is_a_torn_write() {
    for broken in [6, 8, 9] {
        for change in [ZERO_BATCH, ZERO_SECTOR] {
            assert_eq!(last_entry_after(broken, change).expect("opens"), broken as u64 - 1);
        }
    }
}

/// The vote of an idle replica is stored nowhere else once a purge has moved it.
#[test]
fn a_broken_batch_that_a_purge_has_written_is_damage() {
    let (dir, disk) = (tempfile::tempdir().expect("a folder"), FaultFileSystem::new());
    let (log, busy) = (open(dir.path(), &disk).expect("opens"), ReplicaId(8));
    let vote = LogChange::SetHardState { replica_id: REPLICA, hard_state: hard_state(3, 9, 0) };
    log.write(change(vote), true).expect("written");
    for index in 1..=20 {
        log.write(append(busy, vec![entry(index, 1, 32 << 10)]), false).expect("written");
    }
    log.write(truncate(busy, 20, 1), true).expect("written");
    log.purge().expect("purged");
    log.write(LogWrite::default(), true).expect("written");
    drop(log);
    let path = newest_file(dir.path(), "rewrite");
    let mut bytes = std::fs::read(&path).expect("read");
    FLIP_LENGTH(&mut bytes[FILE_HEADER_BYTES..]);
    std::fs::write(&path, &bytes).expect("written");
    assert!(matches!(open(dir.path(), &disk), Err(LogError::Open { .. })));
}
