//! Removes table files from the manifest of a closed database, which RocksDB's C interface cannot do
//! (`docs/internals/damage.md`).
//!
//! This module implements only as much of the manifest's format as is needed to append a version edit. Invariant: the
//! manifest is replaced atomically.

use rangedb_rocksdb_env::EncryptedEnv;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

/// A manifest consists of blocks. A record that does not fit into a block is divided into fragments.
const BLOCK_BYTES: usize = 32 << 10;
/// Of a fragment: checksum (4), length (2), kind (1).
const HEADER_BYTES: usize = 7;
const TAG_DELETED_FILE: u64 = 6;
const TAG_FAMILY: u64 = 200;
/// The new manifest, until it is complete.
const EDITED: &str = "EDITED";

/// A table file, as the manifest identifies it.
pub(super) struct TableFile {
    pub family_id: u32,
    pub level: u32,
    pub number: u64,
}

pub(super) fn remove_tables(
    folder: &Path,
    env: Option<&EncryptedEnv>,
    tables: &[TableFile],
) -> io::Result<()> {
    let read = |path: &Path| match env {
        Some(env) => env.decrypt(fs::read(path)?),
        None => fs::read(path),
    };
    let path = folder.join(String::from_utf8_lossy(&read(&folder.join("CURRENT"))?).trim_end());
    let mut manifest = read(&path)?;
    for table in tables {
        append_record(&mut manifest, &version_edit(table));
    }
    if let Some(env) = env {
        manifest = env.encrypt(&manifest);
    }
    let mut edited = File::create(folder.join(EDITED))?;
    edited.write_all(&manifest)?;
    edited.sync_all()?;
    fs::rename(folder.join(EDITED), path)?;
    File::open(folder)?.sync_all()
}

/// Tags and their fields, all as varints.
fn version_edit(table: &TableFile) -> Vec<u8> {
    let mut edit = Vec::new();
    let (level, family_id) = (table.level.into(), table.family_id.into());
    for mut field in [TAG_DELETED_FILE, level, table.number, TAG_FAMILY, family_id] {
        while field >= 0x80 {
            edit.push(field as u8 | 0x80);
            field >>= 7;
        }
        edit.push(field as u8);
    }
    edit
}

fn append_record(manifest: &mut Vec<u8>, mut rest: &[u8]) {
    let mut is_first = true;
    while !rest.is_empty() {
        let free = BLOCK_BYTES - manifest.len() % BLOCK_BYTES;
        let Some(capacity) = free.checked_sub(HEADER_BYTES) else {
            manifest.resize(manifest.len() + free, 0);
            continue;
        };
        let (fragment, later) = rest.split_at(rest.len().min(capacity));
        let kind = match (is_first, later.is_empty()) {
            (true, true) => 1,
            (true, false) => 2,
            (false, false) => 3,
            (false, true) => 4,
        };
        let body = [&[kind], fragment].concat();
        // The format stores checksums in this masked form.
        let checksum = crc32c(&body).rotate_right(15).wrapping_add(0xa282_ead8);
        manifest.extend(checksum.to_le_bytes());
        manifest.extend((fragment.len() as u16).to_le_bytes());
        manifest.extend(body);
        (rest, is_first) = (later, false);
    }
}

fn crc32c(bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    !bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rocksdb::DB;

    #[test]
    fn rocksdb_reads_an_edit_at_every_position_near_the_end_of_a_block() {
        for free in 0..2 * HEADER_BYTES {
            let folder = tempfile::tempdir().unwrap();
            let db = DB::open_default(folder.path()).unwrap();
            db.put("key", "value").unwrap();
            db.flush().unwrap();
            let name = db.live_files().unwrap().remove(0).name;
            let number = name.trim_matches(|c: char| !c.is_ascii_digit()).parse().unwrap();
            drop(db);
            let current = fs::read_to_string(folder.path().join("CURRENT")).unwrap();
            let path = folder.path().join(current.trim_end());
            let mut manifest = fs::read(&path).unwrap();
            // Edits that only name the default family, in 10 or 13 bytes, fill the block.
            while manifest.len() < BLOCK_BYTES - free {
                let is_even = (BLOCK_BYTES - free - manifest.len()).is_multiple_of(10);
                append_record(&mut manifest, &[200, 1, 0].repeat(if is_even { 1 } else { 2 }));
            }
            assert_eq!(manifest.len(), BLOCK_BYTES - free);
            fs::write(path, manifest).unwrap();
            remove_tables(folder.path(), None, &[TableFile { family_id: 0, level: 0, number }])
                .unwrap();
            assert_eq!(DB::open_default(folder.path()).unwrap().get("key").unwrap(), None);
        }
    }
}
