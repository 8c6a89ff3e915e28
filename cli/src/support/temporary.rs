//! Temporary files for users' data.
//!
//! Invariants: a file has no name, so it ends with the process; it is encrypted with a key that is only in memory.

use nix::unistd::{AccessFlags, access};
use rangedb_encryption::{FileCipher, Keyring};
use rangedb_host::SystemRandom;
use rangedb_types::Random as _;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A [`Spool`] needs no file for fewer bytes.
const SPOOL_MEMORY_BYTES: usize = 8 << 20;
const READ_BUFFER_BYTES: usize = 64 << 10;

/// `TMPDIR`, or else `/var/tmp`, because `/tmp` is often held in memory. A read-only container has only `/dev/shm`.
pub fn folder() -> PathBuf {
    let folder = std::env::var_os("TMPDIR").filter(|folder| !folder.is_empty());
    let defaults = ["/var/tmp", "/dev/shm"];
    let writable = defaults.into_iter().find(|it| access(*it, AccessFlags::W_OK).is_ok());
    folder.map_or_else(|| writable.unwrap_or(defaults[0]).into(), PathBuf::from)
}

/// Clones share the file.
#[derive(Clone)]
pub struct TemporaryFile {
    file: Arc<File>,
    cipher: Arc<FileCipher>,
    bytes_max: u64,
}

impl TemporaryFile {
    /// The file takes at most `bytes_max`, and at most half of the free space: a server may share the disk.
    pub fn create(folder: &Path, bytes_max: u64) -> io::Result<Self> {
        let path = folder.join(format!("rangedb-{:016x}", SystemRandom.next_u64()));
        let file =
            OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        std::fs::remove_file(path)?;
        let disk = nix::sys::statvfs::fstatvfs(&file)?;
        let free_bytes = u128::from(disk.blocks_available()) * u128::from(disk.fragment_size());
        let bytes_max = bytes_max.min(u64::try_from(free_bytes / 2).unwrap_or(u64::MAX));
        let keyring = Keyring::random();
        let cipher = FileCipher::from_header(&keyring, &FileCipher::new_header(&keyring));
        let cipher = cipher.expect("the header is of this keyring");
        Ok(Self { file: Arc::new(file), cipher: Arc::new(cipher), bytes_max })
    }

    /// Moves the bytes into the file, and returns their end. The cipher allows only one write to an offset.
    pub fn write_at(&self, offset: u64, bytes: &mut Vec<u8>) -> io::Result<u64> {
        let end = offset + bytes.len() as u64;
        if end > self.bytes_max {
            return Err(io::Error::other("the data needs more than half of the free space"));
        }
        self.cipher.apply(offset, bytes);
        let written = self.file.write_all_at(bytes, offset);
        bytes.clear();
        written.map(|()| end)
    }

    /// Frees the space from an offset on.
    pub fn truncate(&self, offset: u64) -> io::Result<()> {
        self.file.set_len(offset)
    }

    pub fn reader(&self, bytes: Range<u64>) -> PartReader {
        PartReader { source: self.clone(), unread: bytes }
    }
}

/// Reads a part of a [`TemporaryFile`].
pub struct PartReader {
    source: TemporaryFile,
    unread: Range<u64>,
}

impl Read for PartReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.unread.end - self.unread.start).unwrap_or(usize::MAX);
        let count = buffer.len().min(left);
        self.source.file.read_exact_at(&mut buffer[..count], self.unread.start)?;
        self.source.cipher.apply(self.unread.start, &mut buffer[..count]);
        self.unread.start += count as u64;
        Ok(count)
    }
}

/// Bytes that are read again later. All but the last few MiB are in a temporary file.
#[derive(Default)]
pub struct Spool {
    /// With its size.
    file: Option<(TemporaryFile, u64)>,
    tail: Vec<u8>,
}

impl Spool {
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.tail.extend_from_slice(bytes);
        if self.tail.len() < SPOOL_MEMORY_BYTES {
            return Ok(());
        }
        let folder = folder();
        self.move_tail(&folder).map_err(|error| failure_in(&folder, &error))
    }

    fn move_tail(&mut self, folder: &Path) -> io::Result<()> {
        let (file, size) = match self.file.take() {
            Some(created) => created,
            None => (TemporaryFile::create(folder, u64::MAX)?, 0),
        };
        let size = file.write_at(size, &mut self.tail)?;
        self.file = Some((file, size));
        Ok(())
    }

    /// Reads all bytes so far.
    pub fn reader(&self) -> Box<dyn BufRead + Send> {
        let tail = Cursor::new(self.tail.clone());
        let Some((file, size)) = &self.file else { return Box::new(tail) };
        Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, file.reader(0..*size)).chain(tail))
    }
}

/// Adds the folder and the remedy to the error of a temporary file.
pub fn failure_in(folder: &Path, error: &io::Error) -> io::Error {
    let folder = super::user_file::shown(folder);
    io::Error::other(format!("no temporary file can be written in {folder}: {error}; set TMPDIR"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt as _;

    #[test]
    fn the_file_is_private_and_encrypted_and_has_no_name() {
        let folder = tempfile::tempdir().unwrap();
        let file = TemporaryFile::create(folder.path(), u64::MAX).unwrap();
        let middle = file.write_at(0, &mut b"a secret ".to_vec()).unwrap();
        let end = file.write_at(middle, &mut b"value".to_vec()).unwrap();
        assert_eq!(io::read_to_string(file.reader(2..end)).unwrap(), "secret value");
        let mut stored = [0; 6];
        file.file.read_exact_at(&mut stored, 2).unwrap();
        assert_ne!(&stored, b"secret");
        assert_eq!(file.file.metadata().unwrap().mode() & 0o077, 0);
        assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    }
}
