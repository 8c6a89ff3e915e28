//! A file system for raft-engine that records how far its files are synced, for the sync marks. It refuses to cut a file
//! below that point, which raft-engine's recovery does with only a warning when it meets a broken batch.

use super::sync_marks::{LogFile, SyncedEnd, damage};
use delegate::delegate;
use parking_lot::Mutex;
use raft_engine::env::{FileSystem, Handle, Permission, WriteExt};
use std::io::{Result, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// How far each queue is synced.
pub(super) type SyncedEnds = Arc<Mutex<[SyncedEnd; 2]>>;

/// Wraps another file system.
pub(super) struct SyncedFiles<F> {
    pub inner: F,
    pub ends: SyncedEnds,
}

pub(super) struct SyncedFile<H> {
    inner: Arc<H>,
    /// `None` for a file that only waits to be reused.
    file: Option<LogFile>,
    /// The position of its writer.
    written: Arc<AtomicU64>,
    ends: SyncedEnds,
}

pub(super) struct CountingWriter<W> {
    inner: W,
    written: Arc<AtomicU64>,
}

impl<F: FileSystem> SyncedFiles<F> {
    fn wrap(&self, path: &Path, inner: F::Handle) -> SyncedFile<F::Handle> {
        let (file, ends) = (LogFile::of(path), Arc::clone(&self.ends));
        SyncedFile { inner: Arc::new(inner), file, written: Arc::default(), ends }
    }
}

impl<F: FileSystem> FileSystem for SyncedFiles<F> {
    type Handle = SyncedFile<F::Handle>;
    type Reader = F::Reader;
    type Writer = CountingWriter<F::Writer>;

    fn create<P: AsRef<Path>>(&self, path: P) -> Result<Self::Handle> {
        Ok(self.wrap(path.as_ref(), self.inner.create(path.as_ref())?))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> Result<Self::Handle> {
        Ok(self.wrap(path.as_ref(), self.inner.open(path.as_ref(), permission)?))
    }

    delegate! {
        to self.inner {
            fn delete<P: AsRef<Path>>(&self, path: P) -> Result<()>;
            fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> Result<()>;
            fn reuse<P: AsRef<Path>>(&self, from: P, to: P) -> Result<()>;
        }
    }

    fn reuse_and_open<P: AsRef<Path>>(&self, from: P, to: P) -> Result<Self::Handle> {
        Ok(self.wrap(to.as_ref(), self.inner.reuse_and_open(from.as_ref(), to.as_ref())?))
    }

    fn new_reader(&self, handle: Arc<Self::Handle>) -> Result<F::Reader> {
        self.inner.new_reader(Arc::clone(&handle.inner))
    }

    fn new_writer(&self, handle: Arc<Self::Handle>) -> Result<Self::Writer> {
        let inner = self.inner.new_writer(Arc::clone(&handle.inner))?;
        Ok(CountingWriter { inner, written: Arc::clone(&handle.written) })
    }
}

impl<H: Handle> Handle for SyncedFile<H> {
    /// Only raft-engine's recovery calls this.
    fn truncate(&self, offset: usize) -> Result<()> {
        if let Some(file) = self.file
            && (SyncedEnd { file: file.number, bytes: offset as u64 })
                < self.ends.lock()[file.queue]
        {
            return Err(damage(file, &format!("it cannot be read from byte {offset} on")));
        }
        self.inner.truncate(offset)
    }

    fn file_size(&self) -> Result<usize> {
        self.inner.file_size()
    }

    fn sync(&self) -> Result<()> {
        let bytes = self.written.load(Ordering::Acquire);
        self.inner.sync()?;
        if let Some(file) = self.file {
            let mut ends = self.ends.lock();
            ends[file.queue] = ends[file.queue].max(SyncedEnd { file: file.number, bytes });
        }
        Ok(())
    }
}

impl<W: Write> Write for CountingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        let count = self.inner.write(bytes)?;
        self.written.fetch_add(count as u64, Ordering::AcqRel);
        Ok(count)
    }

    fn flush(&mut self) -> Result<()> {
        self.inner.flush()
    }
}

impl<W: Seek> Seek for CountingWriter<W> {
    fn seek(&mut self, to: SeekFrom) -> Result<u64> {
        self.inner.seek(to).inspect(|offset| self.written.store(*offset, Ordering::Release))
    }
}

impl<W: WriteExt> WriteExt for CountingWriter<W> {
    fn truncate(&mut self, offset: usize) -> Result<()> {
        self.written.fetch_min(offset as u64, Ordering::AcqRel);
        self.inner.truncate(offset)
    }

    fn allocate(&mut self, offset: usize, size: usize) -> Result<()> {
        self.inner.allocate(offset, size)
    }
}
