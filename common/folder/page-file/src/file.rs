//! redb's storage backend: maps its pages to slots of the file.
//!
//! ```text
//! 0                 4096                 8192
//! | header, trailer | copy of the header | page 1, trailer | page 2, trailer | …
//! ```
//!
//! redb overwrites only its header in place, so a power failure can tear only the header and free pages. The header and
//! its trailer lie within one sector, and are stored twice. Slots that were never written are holes, and fail the check.

use crate::isolation::{is_isolated, leave_isolated_read};
use crate::parked::ParkedSlots;
use crate::seal::{PageSeal, TRAILER_BYTES_MAX};
use crate::{FileStatus, PAGE_BYTES, PageFileError};
use redb::{BackendError, StorageBackend};
use std::fmt;
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;

const PAGE: u64 = PAGE_BYTES as u64;
const SECTOR_BYTES: usize = 512;
/// The stored part of page 0. redb's header has 320 bytes.
const HEADER_BYTES: usize = SECTOR_BYTES - TRAILER_BYTES_MAX;
const HEADER_OFFSETS: [u64; 2] = [0, PAGE];
const FIRST_SLOT_OFFSET: u64 = 2 * PAGE;

pub(crate) struct PageFile {
    file: File,
    seal: PageSeal,
    /// A page with its trailer.
    slot_bytes: usize,
    parked: ParkedSlots,
    status: Arc<FileStatus>,
}

impl PageFile {
    /// Creates an empty file, or empties the existing one.
    pub(crate) fn create(path: &Path, seal: PageSeal) -> Result<Self, PageFileError> {
        let this = Self::lock(OpenOptions::new().create(true).mode(0o600), path, seal)?;
        this.file.set_len(0)?;
        Ok(this)
    }

    pub(crate) fn open(path: &Path, seal: PageSeal) -> Result<Self, PageFileError> {
        let this = Self::lock(&mut OpenOptions::new(), path, seal)?;
        // redb would take an empty file for a new database.
        if this.pages()? == 0 {
            return Err(damaged("the file is empty".to_owned()));
        }
        Ok(this)
    }

    fn lock(options: &mut OpenOptions, path: &Path, seal: PageSeal) -> Result<Self, PageFileError> {
        let file = options.read(true).write(true).open(path)?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => PageFileError::Locked,
            TryLockError::Error(error) => error.into(),
        })?;
        let slot_bytes = PAGE_BYTES + seal.trailer_bytes();
        Ok(Self { file, seal, slot_bytes, parked: ParkedSlots::default(), status: Arc::default() })
    }

    pub(crate) fn status(&self) -> Arc<FileStatus> {
        Arc::clone(&self.status)
    }

    /// The offset of a page after the header.
    fn slot_offset(&self, number: u64) -> u64 {
        FIRST_SLOT_OFFSET + (number - 1) * self.slot_bytes as u64
    }

    /// The number of pages, with the header.
    fn pages(&self) -> Result<u64, PageFileError> {
        let (bytes, slot_bytes) = (self.file.metadata()?.len(), self.slot_bytes as u64);
        match bytes.checked_sub(FIRST_SLOT_OFFSET) {
            Some(slots) if slots.is_multiple_of(slot_bytes) => Ok(1 + slots / slot_bytes),
            None if bytes == 0 => Ok(0),
            _ => Err(damaged(format!("the file ends within a page, after {bytes} bytes"))),
        }
    }

    fn read_at(&self, offset: u64, stored: &mut [u8]) -> Result<(), PageFileError> {
        let read =
            self.parked.read(offset, stored, |stored| self.file.read_exact_at(stored, offset));
        read.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => damaged(format!("the file ends before byte {offset}")),
            _ => error.into(),
        })
    }

    fn read_header(&self, out: &mut [u8]) -> Result<(), PageFileError> {
        let mut stored = vec![0; HEADER_BYTES + self.seal.trailer_bytes()];
        for offset in HEADER_OFFSETS {
            self.read_at(offset, &mut stored)?;
            let (header, trailer) = stored.split_at_mut(HEADER_BYTES);
            if self.seal.unseal(0, header, trailer) {
                out.copy_from_slice(&header[..out.len()]);
                return Ok(());
            }
        }
        Err(damaged("both copies of the header have a wrong checksum".to_owned()))
    }

    fn read_pages(&self, first: u64, out: &mut [u8]) -> Result<(), PageFileError> {
        let mut stored = vec![0; out.len() / PAGE_BYTES * self.slot_bytes];
        self.read_at(self.slot_offset(first), &mut stored)?;
        let slots =
            stored.chunks_exact_mut(self.slot_bytes).zip(out.as_chunks_mut::<PAGE_BYTES>().0);
        for (number, (slot, out)) in (first..).zip(slots) {
            let (page, trailer) = slot.split_at_mut(PAGE_BYTES);
            if !self.seal.unseal(number, page, trailer) {
                return Err(damaged(format!("page {number} has a wrong checksum")));
            }
            out.copy_from_slice(page);
        }
        Ok(())
    }

    fn write_at(&self, offset: u64, stored: &[u8]) -> io::Result<()> {
        if !self.parked.is_used() {
            match self.file.write_all_at(stored, offset) {
                Err(error) if self.status.waits_after(&error) => {}
                result => return result,
            }
        }
        // A read never waits. It only moves pages here that were in redb's cache.
        if self.parked.park(offset, stored, self.slot_bytes) || is_isolated() {
            return Ok(());
        }
        self.write_parked()
    }

    fn write_parked(&self) -> io::Result<()> {
        let drain = || self.parked.drain(|offset, slot| self.file.write_all_at(slot, offset));
        self.status.retry_while_disk_full(drain)
    }

    fn write_header(&self, data: &[u8]) -> io::Result<()> {
        let mut stored = vec![0; HEADER_BYTES + self.seal.trailer_bytes()];
        stored[..data.len()].copy_from_slice(data);
        let (header, trailer) = stored.split_at_mut(HEADER_BYTES);
        self.seal.seal(0, header, trailer);
        HEADER_OFFSETS.into_iter().try_for_each(|offset| self.write_at(offset, &stored))
    }

    fn write_pages(&self, first: u64, data: &[u8]) -> io::Result<()> {
        let mut stored = vec![0; data.len() / PAGE_BYTES * self.slot_bytes];
        let slots = stored.chunks_exact_mut(self.slot_bytes).zip(data.as_chunks::<PAGE_BYTES>().0);
        for (number, (slot, data)) in (first..).zip(slots) {
            let (page, trailer) = slot.split_at_mut(PAGE_BYTES);
            page.copy_from_slice(data);
            self.seal.seal(number, page, trailer);
        }
        self.write_at(self.slot_offset(first), &stored)
    }
}

impl StorageBackend for PageFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.pages().map(|pages| pages * PAGE).map_err(|error| self.status.fail(error))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let read = match first_page(offset, out.len()) {
            0 => self.read_header(out),
            first => self.read_pages(first, out),
        };
        read.map_err(|error| {
            if matches!(error, PageFileError::Damaged { .. }) {
                leave_isolated_read(&error);
            }
            self.status.fail(error)
        })
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        assert!(len > 0 && len.is_multiple_of(PAGE), "redb's files consist of pages");
        let file_bytes = self.slot_offset(len / PAGE);
        self.parked.truncate(file_bytes);
        let resize = || self.file.set_len(file_bytes);
        self.status.retry_while_disk_full(resize).map_err(|error| self.status.fail(error))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.write_parked().map_err(|error| self.status.fail(error))?;
        // Never repeated, whatever the error: the kernel may have dropped the pages.
        let failed = |error| io::Error::other(format!("could not sync the file: {error}"));
        self.file.sync_data().map_err(|error| self.status.fail(failed(error)))
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let written = match first_page(offset, data.len()) {
            0 => self.write_header(data),
            first => self.write_pages(first, data),
        };
        written.map_err(|error| if is_isolated() { error.into() } else { self.status.fail(error) })
    }

    fn close(&self) -> Result<(), BackendError> {
        Ok(self.file.unlock()?)
    }
}

impl fmt::Debug for PageFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

/// The number of the page at which an access begins.
fn first_page(offset: u64, bytes: usize) -> u64 {
    let is_header = offset == 0 && bytes <= HEADER_BYTES;
    let are_pages = offset > 0 && offset.is_multiple_of(PAGE) && bytes.is_multiple_of(PAGE_BYTES);
    assert!(is_header || are_pages, "redb accesses its header or whole pages");
    offset / PAGE
}

fn damaged(detail: String) -> PageFileError {
    PageFileError::Damaged { detail }
}
