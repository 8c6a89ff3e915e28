//! Replaces small files atomically. Only their owner can read them.

use serde::Serialize;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Replaces a small file of a data folder, so that a crash leaves the old or the new one: writes and syncs
/// `<name>.next`, renames it, and syncs the folder.
///
/// # Errors
/// The file cannot be written.
pub fn replace_json(folder: &Path, name: &str, content: &impl Serialize) -> io::Result<()> {
    replace_file(folder, name, &json_line(content)?)
}

pub(crate) fn json_line(content: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut text = serde_json::to_vec_pretty(content)?;
    text.push(b'\n');
    Ok(text)
}

pub(crate) fn replace_file(folder: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let next = folder.join(format!("{name}.next"));
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(&next)?;
    file.write_all(content)?;
    file.sync_all()?;
    std::fs::rename(&next, folder.join(name))?;
    File::open(folder)?.sync_all()
}
