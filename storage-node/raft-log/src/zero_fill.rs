//! A file system for raft-engine that writes zeros ahead of the end of the log, and that uses reserved space when
//! the disk is full.
//!
//! raft-engine preallocates its files, but preallocated blocks count as unwritten: a sync after the first write to
//! such a block also commits the journal of the file system, and waits for journal entries of other files. If the
//! blocks were written before, a sync writes only the data. So zeros are written behind the end of the log, in
//! portions that one sync can write along with the data.
//!
//! A write that fails because the disk is full is repeated with space from the log's spare file
//! (`docs/internals/disk-states.md`).
//!
//! Invariants: zeros are written only between the last byte of the log and the end of the preallocated space, where
//! the file contains zeros anyway, so a crash leaves the same states as without them. An error because of a full
//! disk never makes raft-engine start another file, which would need space as well.

use delegate::delegate;
use raft_engine::env::{FileSystem, Permission, WriteExt};
use rangedb_service::disk::{Reserve, is_full};
use std::io::{Error, ErrorKind, Result, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

/// The number of zeros that are written at once.
const ZERO_FILL_BYTES: usize = 256 << 10;
/// After a large write, the portions double from this size on: the next large write wastes what is left of one.
const ZERO_FILL_BYTES_MIN: usize = 8 << 10;

/// No zeros follow a write of this size: for such writes, writing everything twice costs more than the journal.
const LARGE_WRITE_BYTES: usize = 64 << 10;
/// Nor do they follow this many small writes after it, such as commit indexes between large entries.
const WRITES_AFTER_LARGE: u8 = 8;

static ZEROS: [u8; ZERO_FILL_BYTES] = [0; ZERO_FILL_BYTES];

/// The space that a new file needs for its name and its header.
const NEW_FILE_BYTES: u64 = 4 << 10;

/// Wraps another file system.
pub(super) struct ZeroFillFileSystem<F> {
    inner: Arc<F>,
    spare: Arc<Reserve>,
}

impl<F> ZeroFillFileSystem<F> {
    pub(super) const fn new(inner: Arc<F>, spare: Arc<Reserve>) -> Self {
        Self { inner, spare }
    }
}

/// Without the text `nospace`, by which raft-engine recognises a full disk and continues in another file.
fn disk_full() -> Error {
    Error::new(ErrorKind::StorageFull, "the disk is full")
}

impl<F: FileSystem> FileSystem for ZeroFillFileSystem<F> {
    type Handle = F::Handle;
    type Reader = F::Reader;
    type Writer = ZeroFillWriter<F::Writer>;

    fn create<P: AsRef<Path>>(&self, path: P) -> Result<F::Handle> {
        loop {
            match self.inner.create(path.as_ref()) {
                Err(error) if is_full(&error) => {
                    if !self.spare.shrink_by(NEW_FILE_BYTES) {
                        return Err(disk_full());
                    }
                }
                created => return created,
            }
        }
    }

    delegate! {
        to self.inner {
            fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> Result<F::Handle>;
            fn delete<P: AsRef<Path>>(&self, path: P) -> Result<()>;
            fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> Result<()>;
            fn reuse<P: AsRef<Path>>(&self, from: P, to: P) -> Result<()>;
            fn reuse_and_open<P: AsRef<Path>>(&self, from: P, to: P) -> Result<F::Handle>;
            fn delete_metadata<P: AsRef<Path>>(&self, path: P) -> Result<()>;
            fn exists_metadata<P: AsRef<Path>>(&self, path: P) -> bool;
            fn new_reader(&self, handle: Arc<F::Handle>) -> Result<F::Reader>;
        }
    }

    fn new_writer(&self, handle: Arc<F::Handle>) -> Result<Self::Writer> {
        Ok(ZeroFillWriter::new(self.inner.new_writer(handle)?, Arc::clone(&self.spare)))
    }
}

/// Writes to one file.
pub(super) struct ZeroFillWriter<W> {
    inner: W,
    spare: Arc<Reserve>,
    /// The current position.
    offset: usize,
    /// All blocks before this offset were written.
    written: usize,
    /// The end of the preallocated space.
    allocated: usize,
    /// The number of further small writes that no zeros follow.
    writes_without_zeros: u8,
    /// The size of the next portion of zeros.
    portion_bytes: usize,
}

impl<W: Write + Seek> ZeroFillWriter<W> {
    const fn new(inner: W, spare: Arc<Reserve>) -> Self {
        Self {
            inner,
            spare,
            offset: 0,
            written: 0,
            allocated: 0,
            writes_without_zeros: 0,
            portion_bytes: ZERO_FILL_BYTES,
        }
    }

    /// Writes data of the log. If the disk is full, the spare file is shrunk to make space.
    fn write_log(&mut self, bytes: &[u8]) -> Result<usize> {
        loop {
            match self.inner.write(bytes) {
                Err(error) if is_full(&error) => {
                    if !self.spare.shrink_by(bytes.len() as u64) {
                        return Err(disk_full());
                    }
                    self.inner.seek(SeekFrom::Start(self.offset as u64))?;
                }
                written => return written,
            }
        }
    }

    /// Writes the next portion of zeros behind the current position.
    fn write_zeros(&mut self) -> Result<()> {
        let count = self.allocated.saturating_sub(self.offset).min(self.portion_bytes);
        self.portion_bytes = (2 * self.portion_bytes).min(ZERO_FILL_BYTES);
        self.written = self.offset + count;
        if count > 0 {
            let zeros = self.inner.write_all(&ZEROS[..count]);
            self.inner.seek(SeekFrom::Start(self.offset as u64))?;
            // The zeros are optional.
            return zeros.or_else(|error| if is_full(&error) { Ok(()) } else { Err(error) });
        }
        Ok(())
    }
}

impl<W: Write + Seek> Write for ZeroFillWriter<W> {
    /// After an error the position is undefined: the caller has to seek.
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        let count = self.write_log(bytes)?;
        self.offset += count;
        if count >= LARGE_WRITE_BYTES {
            self.writes_without_zeros = WRITES_AFTER_LARGE;
            self.portion_bytes = ZERO_FILL_BYTES_MIN;
        } else if self.writes_without_zeros > 0 {
            self.writes_without_zeros -= 1;
        } else if self.offset > self.written {
            self.write_zeros()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> Result<()> {
        self.inner.flush()
    }
}

impl<W: Seek> Seek for ZeroFillWriter<W> {
    fn seek(&mut self, to: SeekFrom) -> Result<u64> {
        let offset = self.inner.seek(to)?;
        self.offset = usize::try_from(offset).map_err(std::io::Error::other)?;
        Ok(offset)
    }
}

impl<W: WriteExt> WriteExt for ZeroFillWriter<W> {
    fn truncate(&mut self, offset: usize) -> Result<()> {
        self.inner.truncate(offset)?;
        self.offset = offset;
        self.written = self.written.min(offset);
        self.allocated = self.allocated.min(offset);
        Ok(())
    }

    fn allocate(&mut self, offset: usize, size: usize) -> Result<()> {
        match self.inner.allocate(offset, size) {
            Err(error) if is_full(&error) => Ok(()),
            allocated => {
                allocated?;
                self.allocated = offset + size;
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::io::{Cursor, Error};

    /// A file in memory that records its writes, and that can fail in the middle of a write.
    #[derive(Default)]
    struct RecordingFile {
        bytes: Cursor<Vec<u8>>,
        writes: Vec<(usize, usize)>,
        /// The number of bytes until the next failure.
        fails_after: Option<usize>,
    }

    impl Write for RecordingFile {
        fn write(&mut self, bytes: &[u8]) -> Result<usize> {
            let at = usize::try_from(self.bytes.position()).expect("it is small");
            let most = self.fails_after.unwrap_or(usize::MAX);
            let count = self.bytes.write(&bytes[..bytes.len().min(most)])?;
            self.fails_after = self.fails_after.map(|most| most - count);
            self.writes.push((at, count));
            if count < bytes.len() { Err(Error::other("no")) } else { Ok(count) }
        }

        fn flush(&mut self) -> Result<()> {
            Ok(())
        }
    }

    impl Seek for RecordingFile {
        fn seek(&mut self, to: SeekFrom) -> Result<u64> {
            self.bytes.seek(to)
        }
    }

    impl WriteExt for RecordingFile {
        fn truncate(&mut self, offset: usize) -> Result<()> {
            self.bytes.get_mut().truncate(offset);
            self.bytes.set_position(offset as u64);
            Ok(())
        }

        fn allocate(&mut self, offset: usize, size: usize) -> Result<()> {
            let length = self.bytes.get_ref().len().max(offset + size);
            self.bytes.get_mut().resize(length, 0);
            Ok(())
        }
    }

    const ALLOCATED: usize = 2 << 20;

    /// A spare file that does not exist.
    fn no_spare() -> Arc<Reserve> {
        Arc::new(Reserve::released("/nowhere/SPARE".into()))
    }

    #[test]
    fn most_writes_go_to_blocks_that_were_written_before() {
        let mut file = ZeroFillWriter::new(RecordingFile::default(), no_spare());
        file.allocate(0, ALLOCATED).expect("it allocates");
        for _ in 0..ALLOCATED / 1_024 {
            file.write_all(&[7; 1_024]).expect("it writes");
        }
        let mut written = 0;
        let mut beyond = 0;
        for (at, count) in &file.inner.writes {
            // Only the first write behind each portion of zeros reaches unwritten blocks.
            beyond += usize::from(*count == 1_024 && at + count > written);
            written = written.max(at + count);
        }
        assert_eq!((beyond, written), (ALLOCATED / ZERO_FILL_BYTES, ALLOCATED));
        assert_eq!(file.inner.bytes.get_ref(), &vec![7; ALLOCATED]);
    }

    #[test]
    fn large_writes_are_not_followed_by_zeros() {
        let mut file = ZeroFillWriter::new(RecordingFile::default(), no_spare());
        file.allocate(0, ALLOCATED).expect("it allocates");
        file.write_all(&vec![7; LARGE_WRITE_BYTES]).expect("it writes");
        assert_eq!(file.inner.writes, [(0, LARGE_WRITE_BYTES)]);
    }

    #[test]
    fn small_writes_are_followed_by_zeros_only_after_the_large_ones_have_ended() {
        let mut file = ZeroFillWriter::new(RecordingFile::default(), no_spare());
        file.allocate(0, ALLOCATED).expect("it allocates");
        for size in [LARGE_WRITE_BYTES, 50, 50].repeat(10) {
            file.write_all(&vec![7; size]).expect("it writes");
        }
        assert_eq!(file.inner.writes.len(), 30);
        (0..WRITES_AFTER_LARGE).for_each(|_| file.write_all(&[7; 50]).expect("it writes"));
        assert!(file.inner.writes.iter().any(|(_, count)| *count == ZERO_FILL_BYTES_MIN));
    }

    #[test]
    fn bulk_data_between_many_small_writes_is_written_once() {
        let mut file = ZeroFillWriter::new(RecordingFile::default(), no_spare());
        file.allocate(0, ALLOCATED).expect("it allocates");
        for _ in 0..7 {
            file.write_all(&vec![7; ZERO_FILL_BYTES]).expect("it writes");
            (0..50).for_each(|_| file.write_all(&[7; 100]).expect("it writes"));
        }
        let written: usize = file.inner.writes.iter().map(|(_, count)| count).sum();
        assert!(written < file.offset + file.offset / 20, "{written}");
    }

    #[test]
    fn old_data_of_a_reused_file_is_not_overwritten_with_zeros() {
        let mut old = RecordingFile::default();
        old.write_all(&[9; 1_000]).expect("it writes");
        let mut file = ZeroFillWriter::new(old, no_spare());
        file.rewind().expect("it seeks");
        file.write_all(&[7; 10]).expect("it writes");
        assert_eq!(file.inner.bytes.get_ref()[..11], [7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 9]);
    }

    /// An operation of raft-engine on a file.
    #[derive(Clone, Debug)]
    enum Step {
        Write(usize),
        /// A write that fails after some bytes, zeros included, followed by a seek.
        Fail(usize, usize),
        Truncate,
    }

    fn step() -> impl Strategy<Value = Step> {
        let size = || prop_oneof![1..10_000_usize, 1..700_000_usize];
        prop_oneof![
            8 => size().prop_map(Step::Write),
            2 => (size(), size()).prop_map(|(size, after)| Step::Fail(size, after)),
            1 => Just(Step::Truncate),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        /// The file has the same contents as without zero filling.
        #[test]
        fn zeros_never_overwrite_the_log(steps in proptest::collection::vec(step(), 1..30)) {
            let mut filled = ZeroFillWriter::new(RecordingFile::default(), no_spare());
            let mut plain = RecordingFile::default();
            let (mut end, mut allocated) = (0, 0);
            for (number, step) in steps.into_iter().enumerate() {
                let (size, after) = match step {
                    Step::Write(size) => (size, None),
                    Step::Fail(size, after) => (size, Some(after)),
                    Step::Truncate => {
                        filled.truncate(end).expect("it truncates");
                        plain.truncate(end).expect("it truncates");
                        allocated = end;
                        continue;
                    }
                };
                if end + size > allocated {
                    let more = ALLOCATED.max(end + size - allocated);
                    filled.allocate(allocated, more).expect("it allocates");
                    plain.allocate(allocated, more).expect("it allocates");
                    allocated += more;
                }
                let bytes = vec![u8::try_from(number + 1).expect("few steps"); size];
                filled.inner.fails_after = after;
                let result = filled.write_all(&bytes);
                prop_assert!(result.is_ok() || after.is_some());
                prop_assert!(result.is_err() || after.is_none_or(|after| after >= size));
                if result.is_err() {
                    filled.seek(SeekFrom::Start(end as u64)).expect("it seeks");
                } else {
                    plain.write_all(&bytes).expect("it writes");
                    end += size;
                }
                filled.inner.fails_after = None;
                let [filled, plain] = [&filled.inner, &plain].map(|file| file.bytes.get_ref());
                prop_assert_eq!(&filled[..end], &plain[..end]);
                prop_assert_eq!(filled.len(), plain.len());
            }
        }
    }
}
