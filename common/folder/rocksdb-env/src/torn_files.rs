//! Prepares the files of a closed database after a crash.
//!
//! What a power failure has not written reads as zeros. RocksDB expects that at the end of a log, but decrypted zeros
//! are garbage, which it takes for damage. It also assumes that a file is empty or has a whole header.
//! Invariant: no byte is removed that could be decrypted.

use rangedb_encryption::HEADER_BYTES;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// Fewer zeros at the end of a file may be ciphertext.
const ZEROS_MIN: u64 = 7;
/// The last record may end with some of the zeros. These stay, and are too few for the header of another record.
const ZEROS_KEPT: u64 = ZEROS_MIN - 1;
const HEADER: u64 = HEADER_BYTES as u64;

/// Empties the files that have only a part of their header, and cuts zeros off the ends of logs and manifests. Only
/// the process that has locked the folder may call it.
pub fn trim_torn_files(folder: &Path) -> io::Result<()> {
    for (name, path) in files(folder)? {
        let has_records = name.ends_with(".log") || name.starts_with("MANIFEST-");
        if !has_records && !name.ends_with(".sst") {
            continue;
        }
        let size = path.metadata()?.len();
        if (1..HEADER).contains(&size) {
            truncate(&path, 0)?;
        } else if has_records {
            match written_size(&File::open(&path)?, size)? {
                0 if size > 0 => truncate(&path, 0)?,
                // The header itself ends with zeros.
                written if size.saturating_sub(written.max(HEADER)) >= ZEROS_MIN => {
                    truncate(&path, written.max(HEADER) + ZEROS_KEPT)?;
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Empties the logs of which later pages have reached the disk, but not the header. They were never synced, unless
/// the zeros are damage: the caller must be able to detect the loss of synced writes.
pub fn empty_logs_without_header(folder: &Path) -> io::Result<()> {
    for (name, path) in files(folder)? {
        if name.ends_with(".log")
            && path.metadata()?.len() >= HEADER
            && written_size(&File::open(&path)?, HEADER)? == 0
        {
            truncate(&path, 0)?;
        }
    }
    Ok(())
}

/// Names and paths. A folder that does not exist yet has none.
fn files(folder: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let describe = |it: fs::DirEntry| (it.file_name().to_string_lossy().into_owned(), it.path());
    match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| entry.map(describe)).collect(),
    }
}

/// The size of the first `end` bytes without the zeros at their end.
fn written_size(file: &File, mut end: u64) -> io::Result<u64> {
    let mut page = [0; HEADER_BYTES];
    while end > 0 {
        let start = end.saturating_sub(HEADER);
        let part = &mut page[..(end - start) as usize];
        file.read_exact_at(part, start)?;
        if let Some(last) = part.iter().rposition(|byte| *byte != 0) {
            return Ok(start + last as u64 + 1);
        }
        end = start;
    }
    Ok(0)
}

fn truncate(path: &Path, size: u64) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    file.set_len(size)?;
    file.sync_all()
}
