//! Writes one part of a backup slice by slice, so that another writer can continue in its middle.
//!
//! Every slice but the last gets an index of its own, and the index of the part lists the files of all of them. Readers
//! need only that one.
//!
//! Invariants: an index follows its data files, which have all entries of the span that it names. So a writer may take
//! the slices of any others, as long as each begins where the one before it ends.

use crate::archive::Archive;
use crate::changes::EntryStream;
use crate::envelope::random_bytes;
use crate::error::{Error, Result};
use crate::layout;
use crate::reader::problem_of;
use crate::records::{DataFile, Entries, Entry, Index};
use crate::sliced::SlicedEntries;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use object_store::PutMode;
use rangedb_types::key::next_key;
use rangedb_types::{Span, Timestamp};

/// A file ends with the entry with which its entries use this much memory, or with its slice.
pub const FILE_BYTES: u64 = 4 << 20;
/// Files of a part that are in memory: the next one is filled while one is compressed and stored.
const CONCURRENT_FILES_MAX: usize = 2;

/// A part of a backup, as far as it is written.
pub struct PartWriter<'a> {
    archive: &'a Archive,
    version: Timestamp,
    part: usize,
    start: Vec<u8>,
    /// The files of all keys before `rest`.
    files: Vec<DataFile>,
    /// The number of slices before `rest`.
    slices: usize,
    rest: Option<Span>,
}

impl<'a> PartWriter<'a> {
    /// Reads what earlier writers have finished.
    pub(crate) async fn open(
        archive: &'a Archive,
        version: Timestamp,
        part: usize,
        mut rest: Span,
    ) -> Result<Self> {
        let (start, files) = (rest.start.clone(), Vec::new());
        let mut writer = Self { archive, version, part, start, files, slices: 0, rest: None };
        match archive.read::<Index>(&layout::index(version, part)).await {
            Ok(index) => return Ok(Self { files: index.files, ..writer }),
            Err(Error::Missing { .. }) => {}
            Err(error) => return Err(error),
        }
        while let Some((files, end)) = writer.read_slice(&rest).await? {
            writer.files.extend(files);
            (writer.slices, rest.start) = (writer.slices + 1, end);
        }
        Ok(Self { rest: Some(rest), ..writer })
    }

    /// The files and the end of the next slice. `None` if it must be written: its index is missing or damaged, or is
    /// that of a writer that has divided the keys differently.
    async fn read_slice(&self, rest: &Span) -> Result<Option<(Vec<DataFile>, Vec<u8>)>> {
        let name = layout::slice_index(self.version, self.part, self.slices);
        let index: Index = match self.archive.read(&name).await {
            Ok(index) => index,
            Err(error) if error.is_retryable() => return Err(error),
            Err(_) => return Ok(None),
        };
        let slice = Span { start: rest.start.clone(), end: index.end.clone().unwrap_or_default() };
        let is_next = slice.start < slice.end
            && rest.contains(&slice.end)
            && problem_of(&index, &slice).is_none();
        Ok(is_next.then_some((index.files, slice.end)))
    }

    /// The keys that are not written yet; `None` once the part has its index.
    pub fn rest(&self) -> Option<&Span> {
        self.rest.as_ref()
    }

    /// The size of the keys and values that are written.
    pub fn written_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.size_bytes).sum()
    }

    /// Writes the next slice of `entries`, which are those of [`Self::rest`]. An error ends the use of both.
    pub async fn write_slice<'e, E: From<Error> + Send + 'e>(
        &mut self,
        entries: &mut SlicedEntries<'e, E>,
    ) -> Result<(), E> {
        let Some(Span { start, end }) = self.rest.clone() else { return Ok(()) };
        let files = self.write_files(entries.next_slice()).await?;
        self.files.extend_from_slice(&files);
        if let Some(next) = entries.next_key().map(<[u8]>::to_vec) {
            let name = layout::slice_index(self.version, self.part, self.slices);
            let index = Index { files, start: Some(start), end: Some(next.clone()) };
            // It replaces an index that this writer could not use.
            self.archive.write(&name, index, PutMode::Overwrite).await?;
            (self.slices, self.rest) = (self.slices + 1, Some(Span { start: next, end }));
        } else {
            let (files, start) = (self.files.clone(), Some(self.start.clone()));
            let name = layout::index(self.version, self.part);
            self.archive
                .write(&name, Index { files, start, end: Some(end) }, PutMode::Create)
                .await?;
            self.rest = None;
        }
        Ok(())
    }

    async fn write_files<'e, E: From<Error> + Send + 'e>(
        &self,
        entries: EntryStream<'e, E>,
    ) -> Result<Vec<DataFile>, E> {
        let contents = stream::try_unfold(entries, |mut entries| async move {
            let (mut file, mut bytes) = (Vec::new(), 0);
            while bytes < FILE_BYTES
                && let Some(entry) = entries.try_next().await?
            {
                bytes += entry.memory_bytes();
                file.push(entry);
            }
            Ok::<_, E>((!file.is_empty()).then_some((file, entries)))
        });
        let files = contents.boxed().map_ok(|file| self.write_file(file).err_into::<E>());
        files.try_buffered(CONCURRENT_FILES_MAX).try_collect::<Vec<_>>().boxed().await
    }

    /// `entries` is not empty.
    async fn write_file(&self, entries: Vec<Entry>) -> Result<DataFile> {
        let random = u128::from_be_bytes(random_bytes());
        let mut file = DataFile {
            name: format!("{}/{random:032x}", layout::data_folder(self.version, self.part)),
            start: entries[0].key.to_vec(),
            end: next_key(&entries[entries.len() - 1].key),
            entries: entries.len() as u64,
            size_bytes: entries.iter().map(Entry::size_bytes).sum(),
            stored_bytes: 0,
        };
        let content = Entries { entries };
        file.stored_bytes = self.archive.write(&file.name, content, PutMode::Overwrite).await?;
        Ok(file)
    }
}
