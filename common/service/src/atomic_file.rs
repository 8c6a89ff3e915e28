//! Replaces small files atomically.

use serde::Serialize;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// [`replace`] for a JSON file of a data folder.
pub fn replace_json(folder: &Path, name: &str, content: &impl Serialize) -> io::Result<()> {
    replace(&folder.join(name), &json_line(content)?)
}

pub(crate) fn json_line(content: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut text = serde_json::to_vec_pretty(content)?;
    text.push(b'\n');
    Ok(text)
}

/// Writes and syncs `<path>.next`, renames it, and syncs the folder, so that a crash leaves the old file or the new one.
/// The caller must be the only writer of the file. Only its owner can read it.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let next = path.with_added_extension("next");
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    replace_through(options.open(&next)?, &next, path, content)
}

/// [`replace`] with a temporary file that the caller has created at `next`, with the permissions that it wants.
pub fn replace_through(mut file: File, next: &Path, path: &Path, content: &[u8]) -> io::Result<()> {
    file.write_all(content)?;
    file.sync_all()?;
    std::fs::rename(next, path)?;
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}
