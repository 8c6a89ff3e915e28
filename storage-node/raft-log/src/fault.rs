//! Fault injection for tests: a file system for the Raft log that tracks which writes were synced, so that tests can
//! simulate power failures, torn writes, disks that ignore syncs, failing syncs, and full disks.
//!
//! It works on real files. Everything that is not synced yet can be undone: each write stores the data that it
//! overwrote, each creation and renaming the old name. After [`FaultFileSystem::power_off`] all operations fail, so
//! that nothing more is acknowledged; [`FaultFileSystem::power_on`] restores the state of the disk after the power
//! failure. A new name counts as durable once the file itself is synced, and a removal immediately, because
//! raft-engine syncs folders without using this interface.

use parking_lot::Mutex;
use raft_engine::env::{FileSystem, Handle, Permission, WriteExt};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io::{Error, ErrorKind, Read, Result, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The behaviour of syncs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncBehaviour {
    #[default]
    Normal,
    /// Reports success without syncing.
    Ignored,
    Fails,
    /// Takes this long.
    Slow(Duration),
    /// Does not return until another behaviour is set.
    Blocked,
}

/// What a power failure does to unsynced writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsynced {
    /// All are lost.
    Lost,
    /// In every file, a random number of the oldest ones survives completely, and the next one partly.
    Torn { seed: u64 },
}

impl Unsynced {
    fn random(self) -> Option<StdRng> {
        match self {
            Self::Lost => None,
            Self::Torn { seed } => Some(StdRng::seed_from_u64(seed)),
        }
    }
}

/// A file system with fault injection. All clones share their state.
#[derive(Clone, Default)]
pub struct FaultFileSystem {
    disk: Arc<Disk>,
}

#[derive(Default)]
struct Disk {
    state: Mutex<DiskFaults>,
    files: Mutex<HashMap<PathBuf, Arc<OpenFile>>>,
}

#[derive(Clone, Copy, Default)]
struct DiskFaults {
    power_off: bool,
    sync: SyncBehaviour,
    /// The number of power failures. Handles from before the last one are invalid.
    generation: u64,
    /// The free space in bytes; `None`: that of the real disk.
    free_bytes: Option<u64>,
}

struct OpenFile {
    file: File,
    /// A log file, whose writes are acknowledged once it is synced. The other files are copies that raft-engine makes.
    is_log: bool,
    generation: u64,
    undo_log: Mutex<UndoLog>,
}

/// How to undo the unsynced changes of a file.
#[derive(Default)]
struct UndoLog {
    writes: Vec<Undo>,
    created: bool,
    renamed_from: Option<PathBuf>,
}

struct Undo {
    offset: u64,
    /// The number of bytes that were written.
    length: usize,
    old: Vec<u8>,
    old_length: u64,
}

impl FaultFileSystem {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn set_sync(&self, behaviour: SyncBehaviour) {
        self.disk.state.lock().sync = behaviour;
    }

    /// Sets the free space; `None`: that of the real disk.
    pub fn set_free_bytes(&self, bytes: Option<u64>) {
        self.disk.state.lock().free_bytes = bytes;
    }

    /// Starts a power failure: all operations fail from now on.
    pub fn power_off(&self) {
        self.disk.state.lock().power_off = true;
    }

    /// Ends a power failure: undoes unsynced writes. The files can be opened again.
    pub fn power_on(&self, unsynced: Unsynced) -> Result<()> {
        let mut files = self.disk.files.lock();
        let mut random = unsynced.random();
        let mut names: Vec<_> = files.drain().collect();
        // Sorted, because the order of a hash map would make runs with the same seed differ.
        names.sort_by(|a, b| a.0.cmp(&b.0));
        for (path, open) in names {
            open.undo_log.lock().undo(&open.file, &path, random.as_mut())?;
        }
        let mut state = self.disk.state.lock();
        state.power_off = false;
        state.generation += 1;
        Ok(())
    }

    /// A power failure for a process that is about to end: undoes unsynced writes, and blocks all later ones for ever.
    pub fn freeze_without(&self, unsynced: Unsynced) -> Result<()> {
        let files = self.disk.files.lock();
        let mut random = unsynced.random();
        for (path, open) in files.iter() {
            let mut undo_log = open.undo_log.lock();
            undo_log.undo(&open.file, path, random.as_mut())?;
            std::mem::forget(undo_log);
        }
        std::mem::forget(files);
        Ok(())
    }

    fn open_file(&self, path: &Path, created: bool) -> Result<Arc<OpenFile>> {
        let state = self.disk.check_power()?;
        let mut files = self.disk.files.lock();
        if let Some(open) = files.get(path) {
            return Ok(Arc::clone(open));
        }
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let open = Arc::new(OpenFile {
            file,
            is_log: path.to_string_lossy().contains(".raftlog"),
            generation: state.generation,
            undo_log: Mutex::new(UndoLog { created, ..UndoLog::default() }),
        });
        files.insert(path.to_owned(), Arc::clone(&open));
        Ok(open)
    }
}

impl Disk {
    fn check_power(&self) -> Result<DiskFaults> {
        let state = *self.state.lock();
        if state.power_off { Err(Error::other("the power is off")) } else { Ok(state) }
    }

    /// Takes up to `bytes` of the free space, and returns how much there was.
    fn take_free_bytes(&self, bytes: usize) -> usize {
        let mut state = self.state.lock();
        let Some(free) = &mut state.free_bytes else { return bytes };
        let taken = usize::try_from(*free).map_or(bytes, |free| free.min(bytes));
        *free -= taken as u64;
        taken
    }

    fn check_handle(&self, file: &OpenFile) -> Result<()> {
        if self.check_power()?.generation == file.generation {
            return Ok(());
        }
        Err(Error::other("the file was open during a power failure"))
    }
}

impl OpenFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        let mut undo_log = self.undo_log.lock();
        undo_log.record(&self.file, offset, bytes.len())?;
        self.file.write_all_at(bytes, offset)
    }

    fn set_length(&self, length: u64) -> Result<()> {
        let mut undo_log = self.undo_log.lock();
        let old_length = self.file.metadata()?.len();
        let cut = usize::try_from(old_length.saturating_sub(length)).expect("a small file");
        undo_log.record(&self.file, length.min(old_length), cut)?;
        self.file.set_len(length)
    }
}

impl UndoLog {
    /// Stores the data of `length` bytes from `offset` on, which are about to change.
    fn record(&mut self, file: &File, offset: u64, length: usize) -> Result<()> {
        let old_length = file.metadata()?.len();
        let overlap = old_length.saturating_sub(offset).min(length as u64);
        let mut old = vec![0; usize::try_from(overlap).expect("at most `length`")];
        file.read_exact_at(&mut old, offset)?;
        self.writes.push(Undo { offset, length, old, old_length });
        Ok(())
    }

    fn is_clean(&self) -> bool {
        self.writes.is_empty() && !self.created && self.renamed_from.is_none()
    }

    fn undo(&mut self, file: &File, path: &Path, random: Option<&mut StdRng>) -> Result<()> {
        let keep = random.map(|random| {
            (random.random_range(0..=self.writes.len()), random.random_range(0.0..1.0))
        });
        let (whole, part) = keep.unwrap_or((0, 0.0));
        let torn = self.writes.len() > whole && part > 0.0;
        while self.writes.len() > whole {
            let Some(undo) = self.writes.pop() else { break };
            let last = self.writes.len() == whole;
            undo.run(file, if last { part } else { 0.0 })?;
        }
        if whole > 0 || torn {
            return Ok(());
        }
        if self.created {
            return std::fs::remove_file(path);
        }
        match self.renamed_from.take() {
            Some(old) => std::fs::rename(path, old),
            None => Ok(()),
        }
    }
}

impl Undo {
    /// Undoes a write, except for the first `part` of it.
    fn run(&self, file: &File, part: f64) -> Result<()> {
        let kept = ((self.length as f64) * part) as usize;
        let mut bytes = vec![0; kept];
        let kept = file.read_at(&mut bytes, self.offset)?;
        file.set_len(self.old_length)?;
        file.write_all_at(&self.old, self.offset)?;
        file.write_all_at(&bytes[..kept], self.offset)
    }
}

impl FileSystem for FaultFileSystem {
    type Handle = FaultHandle;
    type Reader = FaultFile;
    type Writer = FaultFile;

    fn create<P: AsRef<Path>>(&self, path: P) -> Result<FaultHandle> {
        self.disk.check_power()?;
        let path = path.as_ref();
        let created = !path.exists();
        if created {
            File::create(path)?;
        }
        Ok(FaultHandle { disk: Arc::clone(&self.disk), file: self.open_file(path, created)? })
    }

    fn open<P: AsRef<Path>>(&self, path: P, _perm: Permission) -> Result<FaultHandle> {
        let file = self.open_file(path.as_ref(), false)?;
        Ok(FaultHandle { disk: Arc::clone(&self.disk), file })
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> Result<()> {
        self.disk.check_power()?;
        self.disk.files.lock().remove(path.as_ref());
        std::fs::remove_file(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> Result<()> {
        let (from, to) = (from.as_ref(), to.as_ref());
        let open = self.open_file(from, false)?;
        std::fs::rename(from, to)?;
        open.undo_log.lock().renamed_from.get_or_insert_with(|| from.to_owned());
        let mut files = self.disk.files.lock();
        files.remove(from);
        files.insert(to.to_owned(), open);
        Ok(())
    }

    fn new_reader(&self, handle: Arc<FaultHandle>) -> Result<FaultFile> {
        Ok(FaultFile { handle, offset: 0 })
    }

    fn new_writer(&self, handle: Arc<FaultHandle>) -> Result<FaultFile> {
        Ok(FaultFile { handle, offset: 0 })
    }
}

/// A handle of an open file.
pub struct FaultHandle {
    disk: Arc<Disk>,
    file: Arc<OpenFile>,
}

impl Handle for FaultHandle {
    fn truncate(&self, offset: usize) -> Result<()> {
        self.disk.check_handle(&self.file)?;
        self.file.set_length(offset as u64)
    }

    fn file_size(&self) -> Result<usize> {
        let length = self.file.file.metadata()?.len();
        Ok(usize::try_from(length).expect("a small file"))
    }

    fn sync(&self) -> Result<()> {
        let mut undo_log = self.file.undo_log.lock();
        let valid = self.disk.check_handle(&self.file);
        // raft-engine syncs all files when it is closed, and panics if a sync fails. A second panic during
        // unwinding would abort the process, so only syncs of changed log files fail.
        if valid.is_err() && (undo_log.is_clean() || !self.file.is_log) {
            return Ok(());
        }
        valid?;
        while self.disk.state.lock().sync == SyncBehaviour::Blocked {
            // tidy: it simulates a disk that does not respond.
            std::thread::sleep(Duration::from_millis(10));
        }
        let behaviour = self.disk.state.lock().sync;
        match behaviour {
            SyncBehaviour::Normal | SyncBehaviour::Blocked => *undo_log = UndoLog::default(),
            SyncBehaviour::Slow(time) => {
                // tidy: it simulates a slow disk.
                std::thread::sleep(time);
                *undo_log = UndoLog::default();
            }
            SyncBehaviour::Ignored => {}
            SyncBehaviour::Fails => return Err(Error::other("the sync failed")),
        }
        Ok(())
    }
}

/// A position in an open file.
pub struct FaultFile {
    handle: Arc<FaultHandle>,
    offset: u64,
}

impl Read for FaultFile {
    fn read(&mut self, bytes: &mut [u8]) -> Result<usize> {
        let read = self.handle.file.file.read_at(bytes, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

impl Write for FaultFile {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        self.handle.disk.check_handle(&self.handle.file)?;
        let taken = self.handle.disk.take_free_bytes(bytes.len());
        self.handle.file.write_at(self.offset, &bytes[..taken])?;
        if taken < bytes.len() {
            return Err(Error::from(ErrorKind::StorageFull));
        }
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}

impl Seek for FaultFile {
    fn seek(&mut self, to: SeekFrom) -> Result<u64> {
        let length = self.handle.file.file.metadata()?.len();
        let to = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::Current(by) => self.offset.checked_add_signed(by),
            SeekFrom::End(by) => length.checked_add_signed(by),
        };
        self.offset = to.ok_or_else(|| Error::other("a seek before the beginning"))?;
        Ok(self.offset)
    }
}

impl WriteExt for FaultFile {
    fn truncate(&mut self, offset: usize) -> Result<()> {
        self.handle.truncate(offset)?;
        self.offset = offset as u64;
        Ok(())
    }

    fn allocate(&mut self, offset: usize, size: usize) -> Result<()> {
        let end = offset + size;
        if end > self.handle.file_size()? {
            self.handle.truncate(end)?;
        }
        Ok(())
    }
}
