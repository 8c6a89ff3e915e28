//! One file of the audit log, or a stream such as a named pipe or `/dev/stdout`.
//!
//! This module opens, rotates and syncs the file. Invariants: a line goes to the file that is at the path now, also if
//! the previous one was moved, deleted or replaced; a stream is never waited for.

use rustix::fs::OFlags;
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// A file is renamed to `.1`, `.2` and so on at this size; `.9` is the last one.
const FILE_BYTES_MAX: u64 = 64 << 20;
const OLD_FILES_MAX: u32 = 9;

pub(super) struct AuditFile {
    path: PathBuf,
    /// `None` while a named pipe has no reader, or the path cannot be opened.
    file: Option<File>,
    /// It has no neighbours: it is not rotated, and also gets the refusals.
    is_stream: bool,
}

impl AuditFile {
    /// The reader of a named pipe may start later.
    pub(super) fn open(path: PathBuf) -> io::Result<Self> {
        let file = match open(&path) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => None,
            opened => Some(opened?),
        };
        // `/dev/stdout` may lead to a regular file.
        let is_descriptor = path.parent() == Some(Path::new("/dev"))
            || ["/dev/fd", "/proc"].iter().any(|folder| path.starts_with(folder));
        Ok(Self { is_stream: is_descriptor || !path.is_file(), path, file })
    }

    /// `None` if refusals go here too.
    pub(super) fn open_for_refusals(&self) -> io::Result<Option<Self>> {
        (!self.is_stream).then(|| Self::open(self.neighbour("refused"))).transpose()
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// With `sync`, the text is on disk afterwards, or in the buffer of a pipe.
    pub(super) fn append(&mut self, text: &str, sync: bool) -> io::Result<()> {
        let is_deleted = self.append_once(text, sync)?;
        // The file was deleted between the check and the write. A line twice is better than none.
        if is_deleted && !self.is_stream {
            self.append_once(text, sync)?;
        }
        Ok(())
    }

    /// True if the file has no name any more.
    fn append_once(&mut self, text: &str, sync: bool) -> io::Result<bool> {
        let mut file = match self.file.take().filter(|file| self.is_at_path(file)) {
            Some(file) => file,
            None => open(&self.path)?,
        };
        if !self.is_stream && file.metadata()?.len() >= FILE_BYTES_MAX {
            self.rotate()?;
            file = open(&self.path)?;
        }
        let written = file.write_all(text.as_bytes());
        // Kept open after an error too: the reader of a pipe would take a close for the end.
        let file = self.file.insert(file);
        written.map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => io::Error::other("the pipe is full, because it is not read"),
            _ => error,
        })?;
        let metadata = file.metadata()?;
        if sync && metadata.is_file() {
            file.sync_data()?;
        }
        Ok(metadata.nlink() == 0)
    }

    fn is_at_path(&self, file: &File) -> bool {
        let identity = |it: std::fs::Metadata| (it.dev(), it.ino());
        let at_path = self.path.metadata().map(identity).ok();
        at_path.is_some() && at_path == file.metadata().map(identity).ok()
    }

    fn neighbour(&self, extension: impl std::fmt::Display) -> PathBuf {
        self.path.with_added_extension(extension.to_string())
    }

    fn rotate(&self) -> io::Result<()> {
        for number in (1..OLD_FILES_MAX).rev() {
            if self.neighbour(number).exists() {
                std::fs::rename(self.neighbour(number), self.neighbour(number + 1))?;
            }
        }
        std::fs::rename(&self.path, self.neighbour(1))
    }
}

/// `BrokenPipe` for a named pipe without a reader. Regular files ignore `O_NONBLOCK`.
fn open(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.append(true).create(true).mode(0o600);
    options.custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(path).map_err(|error| {
        let is_pipe = path.metadata().is_ok_and(|it| it.file_type().is_fifo());
        if is_pipe && Errno::from_io_error(&error) == Some(Errno::NXIO) {
            io::Error::new(ErrorKind::BrokenPipe, "the pipe has no reader")
        } else {
            error
        }
    })
}
