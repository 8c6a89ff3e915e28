//! The small files of a data folder that may contain keys of users. In an encrypted folder each is encrypted as a
//! whole, bound to its name.

use crate::atomic_file::{json_line, replace};
use rangedb_encryption::Keyring;
use serde::Serialize;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// Reads and replaces small files of one folder. All calls block on the disk.
#[derive(Clone, Debug)]
pub struct FolderFiles {
    folder: PathBuf,
    keyring: Option<Keyring>,
}

impl FolderFiles {
    pub fn new(folder: &Path, keyring: Option<&Keyring>) -> Self {
        Self { folder: folder.to_owned(), keyring: keyring.cloned() }
    }

    pub fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let stored = std::fs::read(self.folder.join(name))?;
        let Some(keyring) = &self.keyring else { return Ok(stored) };
        keyring
            .open(name.as_bytes(), &stored)
            .map_err(|it| io::Error::new(ErrorKind::InvalidData, it))
    }

    /// The stored form of a file's content.
    pub fn seal(&self, name: &str, content: Vec<u8>) -> Vec<u8> {
        match &self.keyring {
            Some(keyring) => keyring.seal(name.as_bytes(), &content),
            None => content,
        }
    }

    /// As [`crate::atomic_file::replace_json`].
    pub fn replace_json(&self, name: &str, content: &impl Serialize) -> io::Result<()> {
        replace(&self.folder.join(name), &self.seal(name, json_line(content)?))
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }
}
