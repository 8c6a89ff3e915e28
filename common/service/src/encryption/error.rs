//! Errors of encryption keys.

use crate::advice::KEEP_FOLDER;
use std::path::PathBuf;

/// Why the keys of a data folder cannot be used. Every variant is one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("{0}")]
    Settings(&'static str),
    #[error(
        "{source_name} cannot be read: {why}; correct --encryption-key-file, or the file's permissions"
    )]
    Unreadable { source_name: String, why: String },
    #[error("the key command {0}; run it by hand as this user to see why")]
    Command(String),
    #[error(
        "{source_name} {why}; each line must be a key of 64 hexadecimal digits, as 'openssl rand -hex 32' prints it"
    )]
    Malformed { source_name: String, why: String },
    #[error(
        "{source_name} is inside the data folder {}, where it protects nothing; move it to another disk",
        folder.display()
    )]
    InsideFolder { source_name: String, folder: PathBuf },
    #[error(
        "{source_name} lacks master key {needed}, which data folder {} needs (it has {}); add that key as a further line",
        folder.display(),
        offered.join(", ")
    )]
    WrongKey { source_name: String, folder: PathBuf, needed: String, offered: Vec<String> },
    #[error(
        "file {} with the data keys cannot be used: {why}; put back the newest copy of this file; without one, {KEEP_FOLDER}",
        path.display()
    )]
    KeysUnusable { path: PathBuf, why: String },
    #[error(
        "file {} with the data keys is an older copy, or that of another folder: {why}; put back the one with which this folder was last used, and change nothing else",
        path.display()
    )]
    OtherDataKeys { path: PathBuf, why: String },
    #[error("file {} with the data keys cannot be written: {source}; see that the disk works and has space", path.display())]
    KeysNotWritten { path: PathBuf, source: std::io::Error },
}
