//! What a debug bundle takes from the data folder of a process that is dead or frozen.
//!
//! Owns: the list of files that have no keys and no secrets. Must not know: the formats of the stores. Invariants: the
//! folder is neither locked nor changed; of all other files only name, size and time are read.

use crate::clock;
use rangedb_service::data_dir::IDENTITY_FILE;
use rangedb_service::recent_log;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Files and folders that are listed.
const LISTED_FILES_MAX: usize = 20_000;

/// Returns files for the bundle, by name. Blocks on the disk.
///
/// # Errors
/// The identity file cannot be read.
pub fn read(folder: &Path) -> io::Result<Vec<(&'static str, String)>> {
    let identity = read_file(&folder.join(IDENTITY_FILE))?;
    let log = recent_log::FILES.map(|name| read_file(&folder.join(name)).unwrap_or_default());
    Ok(vec![
        ("identity.json", identity),
        ("log.jsonl", log.concat()),
        ("files.tsv", list_files(folder)),
    ])
}

fn read_file(path: &Path) -> io::Result<String> {
    // A link could lead to a file with secrets.
    if !path.symlink_metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let mut content = Vec::new();
    File::open(path)?.take(recent_log::BYTES_MAX as u64).read_to_end(&mut content)?;
    Ok(String::from_utf8_lossy(&content).into_owned())
}

fn list_files(folder: &Path) -> String {
    let (mut lines, mut unvisited) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(below) = unvisited.pop() {
        let entries = std::fs::read_dir(folder.join(&below)).into_iter().flatten().flatten();
        for entry in entries.take(LISTED_FILES_MAX - lines.len()) {
            let Ok(file) = entry.metadata() else { continue };
            let path = below.join(entry.file_name());
            let changed = clock::date(u64::try_from(file.mtime()).unwrap_or_default());
            lines.push(format!("{}\t{}\t{changed}\n", path.display(), file.len()));
            if file.is_dir() {
                unvisited.push(path);
            }
        }
    }
    lines.sort();
    format!("path\tbytes\tchanged\n{}", lines.concat())
}
