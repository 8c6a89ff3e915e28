//! Recognises a data folder of the release before feature levels. It has the same format numbers as today's, so it is
//! recognised by its records.

#[cfg(feature = "rocksdb")]
mod records;

use rangedb_service::data_dir::{DataDirError, is_half_migrated};
use std::path::Path;

/// True if `rangedb-cli migrate` must run before a member can use this data folder. Changes no file, and blocks on the
/// disk. False also if the folder cannot be read: opening it then names the cause.
pub fn needs_migration(folder: &Path) -> bool {
    #[cfg(feature = "rocksdb")]
    if records::has_old_records(&folder.join("consensus")) == Some(true) {
        return true;
    }
    is_half_migrated(folder)
}

pub(crate) fn check(folder: &Path) -> Result<(), DataDirError> {
    if needs_migration(folder) {
        return Err(DataDirError::NeedsMigration { path: folder.to_owned() });
    }
    Ok(())
}

/// The body of a snapshot whose header has no feature level: magic, format, CRC-32 of the body.
pub fn old_snapshot_body(snapshot: &[u8]) -> Option<&[u8]> {
    let (checksum, body) = snapshot.strip_prefix(b"RDPS\0\0\0\x01")?.split_first_chunk()?;
    (crc32fast::hash(body) == u32::from_be_bytes(*checksum)).then_some(body)
}
