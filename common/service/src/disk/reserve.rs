//! A file that reserves disk space for emergencies. Its content has no meaning.
//!
//! Invariant: released space is available to every process on the machine, so it must be used immediately.

use parking_lot::Mutex;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// Every release frees at least this much, so that not every write has to release space.
const PART_BYTES_MIN: u64 = 1 << 20;
/// Written to the file if the file system cannot reserve blocks.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The reserve file.
#[derive(Debug)]
pub struct Reserve {
    path: PathBuf,
    held_bytes: Mutex<u64>,
}

impl Reserve {
    /// Deletes the reserve of the previous process: its space may be needed during the start.
    pub fn released(path: PathBuf) -> Self {
        remove(&path);
        Self { path, held_bytes: Mutex::new(0) }
    }

    /// The present size.
    pub fn held_bytes(&self) -> u64 {
        *self.held_bytes.lock()
    }

    /// Grows the file to `bytes`. Blocks on the disk. After an error, the reserve keeps its size.
    pub fn grow_to(&self, bytes: u64) -> io::Result<()> {
        let mut held = self.held_bytes.lock();
        if *held >= bytes {
            return Ok(());
        }
        let filled = fill(&self.path, *held, bytes);
        *held = if filled.is_ok() { bytes } else { cut(&self.path, *held) };
        filled
    }

    /// Releases at least `bytes`. Returns false if the reserve was already empty.
    pub fn shrink_by(&self, bytes: u64) -> bool {
        let mut held = self.held_bytes.lock();
        if *held == 0 {
            return false;
        }
        *held = cut(&self.path, held.saturating_sub(bytes.max(PART_BYTES_MIN)));
        true
    }

    /// Releases all of it.
    pub fn release(&self) {
        self.shrink_by(u64::MAX);
    }
}

/// Extends the file from `held` to `bytes`.
fn fill(path: &Path, held: u64, bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
    match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes) {
        Err(rustix::io::Errno::OPNOTSUPP) => write_out(&file, held, bytes),
        reserved => Ok(reserved?),
    }
}

fn write_out(file: &File, mut offset: u64, end: u64) -> io::Result<()> {
    while offset < end {
        let part = (end - offset).min(ZEROS.len() as u64);
        file.write_all_at(&ZEROS[..usize::try_from(part).expect("at most a buffer")], offset)?;
        offset += part;
    }
    Ok(())
}

/// Shortens the file to `bytes`, or removes it if that fails. Returns its size.
fn cut(path: &Path, bytes: u64) -> u64 {
    let file = OpenOptions::new().write(true).open(path);
    if bytes == 0 || file.and_then(|file| file.set_len(bytes)).is_err() {
        remove(path);
        return 0;
    }
    bytes
}

fn remove(path: &Path) {
    if let Err(error) = std::fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "could not remove the reserve file");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_shrinks_in_parts_until_it_is_empty() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("RESERVE");
        let reserve = Reserve::released(path.clone());
        assert!(!reserve.shrink_by(1), "it is empty");
        reserve.grow_to(5 << 20).unwrap();
        let on_disk = || std::fs::metadata(&path).map_or(0, |found| found.len());
        assert_eq!(on_disk(), 5 << 20);
        assert!(reserve.shrink_by(10));
        assert_eq!((reserve.held_bytes(), on_disk()), (4 << 20, 4 << 20));
        assert!(reserve.shrink_by(3 << 20) && reserve.shrink_by(1 << 20));
        assert!(!path.exists() && !reserve.shrink_by(1));
    }

    #[test]
    fn a_reserve_that_cannot_grow_keeps_its_size() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("RESERVE");
        let reserve = Reserve::released(path.clone());
        reserve.grow_to(1 << 20).unwrap();
        reserve.grow_to(2 << 20).unwrap();
        // The kernel refuses this length before it allocates anything.
        assert!(reserve.grow_to(u64::MAX).is_err());
        assert_eq!((reserve.held_bytes(), path.metadata().unwrap().len()), (2 << 20, 2 << 20));
    }

    #[test]
    fn a_start_deletes_the_previous_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("RESERVE");
        Reserve::released(path.clone()).grow_to(1 << 20).unwrap();
        assert!(path.exists());
        assert_eq!(Reserve::released(path.clone()).held_bytes(), 0);
        assert!(!path.exists());
    }
}
