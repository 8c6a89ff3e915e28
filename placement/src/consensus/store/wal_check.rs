//! Tells damage in RocksDB's write-ahead log from a torn write. RocksDB takes a wrong length in the last block, or zeros in
//! place of records, for the end of the log, and takes a hole in the last record for damage.
//!
//! A member syncs each record before it writes the next. So a broken record is damage if another one begins behind it.
//!
//! The log consists of blocks, and a record of one fragment for each block that it touches. A fragment has a masked CRC-32C
//! of its type and its data, the length of the data, its type, and the data.

use crc_fast::{CrcAlgorithm, checksum};
use rangedb_rocksdb_env::EncryptedEnv;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
/// What a disk writes entirely or not at all.
const SECTOR_BYTES: usize = 512;
/// The types of fragments.
const WHOLE: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;

/// Fails if a log has lost synced records, and cuts off a last record with a hole. Other faults are left to RocksDB.
pub(super) fn check_logs(folder: &Path, encryption: Option<&EncryptedEnv>) -> io::Result<()> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_some_and(|it| it == "log") {
            check_log(&path, encryption)?;
        }
    }
    Ok(())
}

fn check_log(path: &Path, encryption: Option<&EncryptedEnv>) -> io::Result<()> {
    let stored = fs::read(path)?;
    let decrypted = encryption.filter(|_| !stored.is_empty()).map(|it| it.decrypt(stored.clone()));
    let Ok(decrypted) = decrypted.transpose() else { return Ok(()) };
    let log = decrypted.as_ref().unwrap_or(&stored);
    let intact = intact_bytes(log);
    let begins_record = |at| matches!(log.get(at + HEADER_BYTES - 1), Some(&(WHOLE | FIRST)));
    if (intact + 1..log.len()).any(|at| begins_record(at) && fragment(log, at).is_some()) {
        let message = format!("{} is damaged: a synced record cannot be read", path.display());
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }
    let end = stored.len() - log.len() + intact;
    let is_hole = |sector: &[u8]| sector.iter().all(|byte| *byte == 0);
    let sectors = stored.get(end.next_multiple_of(SECTOR_BYTES)..).unwrap_or_default();
    if sectors.as_chunks::<SECTOR_BYTES>().0.iter().any(|sector| is_hole(sector)) {
        let file = File::options().write(true).open(path)?;
        file.set_len(end as u64)?;
        file.sync_all()?;
    }
    Ok(())
}

/// The length of the whole records with which a log begins, including the padding of their last block.
fn intact_bytes(log: &[u8]) -> usize {
    let (mut at, mut intact) = (0, 0);
    while let Some((kind, end)) = fragment(log, at) {
        let block_end = end.next_multiple_of(BLOCK_BYTES);
        at = if block_end - end < HEADER_BYTES { block_end } else { end };
        if !matches!(kind, FIRST | MIDDLE) {
            intact = at.min(log.len());
        }
    }
    intact
}

/// The type and the end of the fragment at an offset, if it is intact.
fn fragment(log: &[u8], at: usize) -> Option<(u8, usize)> {
    let &[a, b, c, d, low, high, kind] = log.get(at..)?.first_chunk::<HEADER_BYTES>()?;
    let end = at + HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
    let is_in_block = end <= (at + 1).next_multiple_of(BLOCK_BYTES);
    let covered = log.get(at + HEADER_BYTES - 1..end).filter(|_| is_in_block)?;
    let crc = checksum(CrcAlgorithm::Crc32Iscsi, covered) as u32;
    let masked = crc.rotate_right(15).wrapping_add(0xa282_ead8);
    (masked == u32::from_le_bytes([a, b, c, d])).then_some((kind, end))
}

#[cfg(test)]
mod tests {
    use super::super::rocks::Rocks;
    use super::super::{Change, Database as _, Table};
    use super::*;
    use rangedb_service::encryption::Keyring;

    const TABLE: Table = Table::ALL[0];

    /// Writes three rows, changes the log, and returns the number of rows after a start. `change` also gets the offsets of
    /// the records.
    fn rows_after(keyring: Option<&Keyring>, change: fn(&mut [u8], &[usize])) -> Option<usize> {
        let folder = tempfile::tempdir().unwrap();
        let database = Rocks::open(folder.path(), keyring).unwrap();
        let mut files = fs::read_dir(folder.path()).unwrap().map(|it| it.unwrap().path());
        let path = files.find(|it| it.extension().is_some_and(|it| it == "log")).unwrap();
        let mut offsets = Vec::new();
        for key in 0..3 {
            offsets.push(fs::read(&path).unwrap().len());
            let put = Change::Put { key: vec![key], value: vec![7; 4 * SECTOR_BYTES] };
            database.write(&[(TABLE, put)]).unwrap();
        }
        drop(database);
        let mut log = fs::read(&path).unwrap();
        change(&mut log, &offsets);
        fs::write(&path, log).unwrap();
        let database = Rocks::open(folder.path(), keyring).ok()?;
        Some((0..3).filter(|key| database.get(TABLE, &[*key]).unwrap().is_some()).count())
    }

    #[test]
    fn a_broken_record_is_damage_unless_it_is_the_last_one_and_has_a_hole() {
        for keyring in [None, Some(&Keyring::random())] {
            assert_eq!(rows_after(keyring, |_, _| {}), Some(3));
            assert_eq!(rows_after(keyring, |log, at| log[at[1] + 5] ^= 0x40), None, "a length");
            assert_eq!(rows_after(keyring, |log, at| log[at[1]..][..1024].fill(0)), None, "zeros");
            assert_eq!(rows_after(keyring, |log, at| log[at[2] + 99] ^= 1), None, "a value");
            assert_eq!(rows_after(keyring, |log, at| log[at[2] + 99..][..1024].fill(0)), Some(2));
        }
    }
}
