//! The file or pipe that an export writes.
//!
//! Invariants: a file gets its name only when it is complete and synced; a pipe that gets only a part ends with a line
//! that no reader accepts.

use crate::support::exit::Failure;
use crate::support::user_file::{is_descriptor, is_standard_stream, shown, written_file};
use flate2::write::GzEncoder;
use rangedb_cli_formats::{Compression, Format, Record, WriteError, Writer};
use rangedb_host::SystemRandom;
use rangedb_types::Random as _;
use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, ErrorKind, IsTerminal as _, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use tokio::sync::mpsc;

/// The size of one write.
const BUFFER_BYTES: usize = 64 << 10;

/// Consecutive records.
pub struct Batch {
    pub records: Vec<Record>,
    /// A channel that closes before such a batch means that the export has failed.
    pub is_last: bool,
}

pub struct ExportTarget {
    pub path: PathBuf,
    pub format: Format,
    pub compression: Option<Compression>,
    pub escapes_formulas: bool,
}

impl ExportTarget {
    /// Opens a pipe or device itself, and for a file a partial file beside it.
    pub fn open(self) -> Result<(Opened, Option<Partial>), Failure> {
        let refused =
            |error| Failure::usage(format!("cannot write {}: {error}", shown(&self.path)));
        let (file, partial) = open(&self.path).map_err(refused)?;
        if file.is_terminal() && self.compression.is_some() {
            return Err(Failure::usage("compressed output is not written to a terminal"));
        }
        if file.is_terminal() && self.format == Format::Deb822 {
            return Err(Failure::usage(
                "deb822 cannot escape control characters; write it to a file",
            ));
        }
        Ok((Opened { target: self, file, is_file: partial.is_some() }, partial))
    }
}

fn open(path: &Path) -> io::Result<(File, Option<Partial>)> {
    if is_standard_stream(path) {
        return Ok((io::stdout().as_fd().try_clone_to_owned()?.into(), None));
    }
    let existing = path.metadata().ok();
    if is_descriptor(path) || existing.as_ref().is_some_and(|metadata| !metadata.is_file()) {
        return Ok((OpenOptions::new().append(true).open(path)?, None));
    }
    let path = written_file(path)?;
    let temporary = path.with_file_name(format!("export-{:016x}.partial", SystemRandom.next_u64()));
    let mode = existing.map_or(0o600, |metadata| metadata.permissions().mode() & 0o777);
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
    Ok((file, Some(Partial { temporary, path })))
}

/// A file under a temporary name. It is removed unless it is published.
pub struct Partial {
    temporary: PathBuf,
    path: PathBuf,
}

impl Partial {
    /// Gives the file its name.
    pub fn publish(self) -> Result<(), Failure> {
        std::fs::rename(&self.temporary, &self.path).map_err(|error| {
            Failure::other(format!("cannot write {}: {error}", shown(&self.path)))
        })?;
        // Some network file systems cannot sync a folder.
        let _ = self.path.parent().map(|folder| File::open(folder)?.sync_all());
        Ok(())
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        // It does not exist after it was published.
        let _ = std::fs::remove_file(&self.temporary);
    }
}

pub struct Opened {
    target: ExportTarget,
    file: File,
    is_file: bool,
}

impl Opened {
    /// Writes batches until the last one, and syncs a file. It blocks.
    pub fn write_all(self, batches: mpsc::Receiver<Batch>) -> Result<(), Failure> {
        match self.compress(batches) {
            Ok(true) => Ok(()),
            Ok(false) => Err(Failure::other("the export is incomplete")),
            Err(WriteError::Io(error)) if error.kind() == ErrorKind::BrokenPipe => {
                Err(error.into())
            }
            Err(WriteError::Io(error)) => {
                Err(Failure::other(format!("cannot write {}: {error}", shown(&self.target.path))))
            }
            Err(unfit) => Err(Failure::usage(unfit.to_string())),
        }
    }

    /// Returns the same as [`write`].
    fn compress(&self, batches: mpsc::Receiver<Batch>) -> Result<bool, WriteError> {
        let (mut file, target) = (&self.file, &self.target);
        let is_whole = match self.target.compression {
            None => write(&mut file, target, batches)?,
            Some(Compression::Gzip) => {
                let mut encoder = GzEncoder::new(file, flate2::Compression::default());
                let written = write(&mut encoder, target, batches);
                encoder.finish().map_err(WriteError::Io).and(written)?
            }
            Some(Compression::Zstd) => {
                let mut encoder = zstd::Encoder::new(file, zstd::DEFAULT_COMPRESSION_LEVEL)?;
                encoder.include_checksum(true)?;
                let written = write(&mut encoder, target, batches);
                encoder.finish().map_err(WriteError::Io).and(written)?
            }
        };
        if is_whole && self.is_file {
            self.file.sync_all()?;
        }
        Ok(is_whole)
    }
}

/// True if the last batch was written.
fn write(
    output: &mut dyn Write,
    target: &ExportTarget,
    mut batches: mpsc::Receiver<Batch>,
) -> Result<bool, WriteError> {
    let mut writer = Writer::new(BufWriter::with_capacity(BUFFER_BYTES, output), target.format)?;
    if !target.escapes_formulas {
        writer.keep_formulas();
    }
    let mut result = Ok(false);
    while let Some(batch) = batches.blocking_recv() {
        result = batch.records.iter().try_for_each(|it| writer.write(it)).map(|()| batch.is_last);
        if !matches!(result, Ok(false)) {
            break;
        }
    }
    let ended = if matches!(result, Ok(true)) { writer.finish() } else { writer.abandon() };
    let flushed = ended.and_then(|mut output| output.flush());
    result.and_then(|is_whole| Ok(flushed.map(|()| is_whole)?))
}
