//! What a debug bundle takes from the data folder of a process that is dead or frozen.
//!
//! Only files without keys and secrets are read. Invariants: the folder is neither locked nor changed; the data keys
//! only decrypt the log; of all other files only name, size and time are read.

use crate::support::clock;
use rangedb_service::data_dir::IDENTITY_FILE;
use rangedb_service::encryption::{EncryptionSettings, KEYS_FILE, SuppliedKeys};
use rangedb_service::recent_log;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Files and folders that are listed.
const LISTED_FILES_MAX: usize = 20_000;

/// The name of a file of the bundle, and its content or why that is missing.
pub type Part = (&'static str, Result<String, String>);

/// Returns files for the bundle. Blocks on the disk.
pub fn read(folder: &Path, keys: &EncryptionSettings) -> io::Result<Vec<Part>> {
    let identity = read_file(&folder.join(IDENTITY_FILE))?;
    let log = recent_log::FILES.map(|name| read_file(&folder.join(name)).unwrap_or_default());
    Ok(vec![
        ("identity.json", Ok(identity)),
        ("log.jsonl", decrypt(log.concat(), folder, keys)),
        ("files.tsv", Ok(list_files(folder))),
    ])
}

fn decrypt(log: String, folder: &Path, keys: &EncryptionSettings) -> Result<String, String> {
    if !folder.join(KEYS_FILE).exists() {
        return Ok(log);
    }
    let keyring = SuppliedKeys::read(keys, folder)
        .and_then(|keys| keys.map_or(Ok(None), |keys| keys.stored_keyring(folder)))
        .map_err(|error| error.to_string())?
        .ok_or("it is encrypted; give --encryption-key-file or --encryption-key-command")?;
    Ok(recent_log::decrypt(&log, &keyring))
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
