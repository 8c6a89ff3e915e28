//! Writes a backup, or continues one.
//!
//! Invariants: the plan, an index and the manifest are written only if they do not exist, and data files have random
//! names; an index follows its data files, and the manifest follows everything else.
//!
//! An object store that ignores `If-None-Match` lets a late writer replace one of those files. Its index of the same part is
//! as good as the first, so its data files are kept there. An index of another plan is an error.

use crate::archive::Archive;
use crate::envelope::random_bytes;
use crate::error::{Error, Result};
use crate::layout::{self, MetadataFile};
use crate::reader::read_index;
use crate::records::{DataFile, Entries, Entry, Index, Manifest, Rewrite};
use futures::{Stream, TryStreamExt as _};
use object_store::PutMode;
use rangedb_types::key::next_key;
use rangedb_types::{Span, Timestamp};
use std::collections::HashMap;

/// A file ends with the entry with which its entries use this much memory.
pub const FILE_BYTES: u64 = 4 << 20;

/// A backup that is being written.
pub struct BackupWriter {
    archive: Archive,
    version: Timestamp,
    plan: Manifest,
}

impl BackupWriter {
    /// Begins the backup of `version` with parts that are divided at `bounds`. If it was begun before, the earlier
    /// bounds apply.
    pub async fn begin(
        archive: &Archive,
        version: Timestamp,
        parent: Timestamp,
        bounds: Vec<Vec<u8>>,
    ) -> Result<Self> {
        let plan = Manifest { version: version.0, parent: parent.0, bounds, ..Manifest::default() };
        archive.write(&layout::plan(version), plan, PutMode::Create).await?;
        let plan = archive.read(&layout::plan(version)).await?;
        Ok(Self { archive: archive.clone(), version, plan })
    }

    /// Sets these fields of the manifest.
    pub fn describe(&mut self, is_manual: bool, rewrites: Vec<Rewrite>) {
        (self.plan.is_manual, self.plan.rewrites) = (is_manual, rewrites);
    }

    /// True if the backup of `version` has neither its manifest nor the complete metadata, which follows its data. So this
    /// is false for a backup that has only lost its manifest, and for one whose writer is about to store it.
    pub async fn lacks_data(archive: &Archive, version: Timestamp) -> Result<bool> {
        Ok(!archive.store.exists(&layout::manifest(version)).await?
            && !archive.store.exists(&layout::metadata(version, MetadataFile::Complete)).await?)
    }

    /// Deletes a backup that no job continues, if it [lacks data](Self::lacks_data). Returns whether it did.
    pub async fn discard(archive: &Archive, version: Timestamp) -> Result<bool> {
        let lacks_data = Self::lacks_data(archive, version).await?;
        if lacks_data {
            archive.store.delete_folder(&layout::backup(version)).await?;
        }
        Ok(lacks_data)
    }

    pub fn parts(&self) -> Vec<(usize, Span)> {
        self.plan.parts()
    }

    /// The size of the keys and values of a part; `None` if it is not written yet.
    pub async fn written_bytes(&self, part: usize) -> Result<Option<u64>> {
        match self.archive.read::<Index>(&layout::index(self.version, part)).await {
            Ok(index) => Ok(Some(index.files.iter().map(|file| file.size_bytes).sum())),
            Err(Error::Missing { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes all entries of a part. They are ordered by key.
    pub async fn write_part<E: From<Error>>(
        &self,
        part: usize,
        mut entries: impl Stream<Item = Result<Entry, E>> + Unpin,
    ) -> Result<(), E> {
        let bounds = &self.plan.bounds;
        let start = Some(bounds[..part].last().cloned().unwrap_or_default());
        let end = Some(bounds.get(part).cloned().unwrap_or_default());
        let (mut index, mut file, mut bytes) =
            (Index { files: Vec::new(), start, end }, Vec::new(), 0);
        while let Some(entry) = entries.try_next().await? {
            bytes += entry.memory_bytes();
            file.push(entry);
            if bytes >= FILE_BYTES {
                index.files.extend(self.write_file(part, std::mem::take(&mut file)).await?);
                bytes = 0;
            }
        }
        index.files.extend(self.write_file(part, file).await?);
        self.archive.write(&layout::index(self.version, part), index, PutMode::Create).await?;
        Ok(())
    }

    async fn write_file(&self, part: usize, entries: Vec<Entry>) -> Result<Option<DataFile>> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(None) };
        let random = u128::from_be_bytes(random_bytes());
        let mut file = DataFile {
            name: format!("{}/{random:032x}", layout::data_folder(self.version, part)),
            start: first.key.to_vec(),
            end: next_key(&last.key),
            entries: entries.len() as u64,
            size_bytes: entries.iter().map(Entry::size_bytes).sum(),
            stored_bytes: 0,
        };
        let content = Entries { entries };
        file.stored_bytes = self.archive.write(&file.name, content, PutMode::Overwrite).await?;
        Ok(Some(file))
    }

    pub async fn write_metadata(&self, file: MetadataFile, snapshot: Vec<u8>) -> Result<()> {
        let name = layout::metadata(self.version, file);
        self.archive.write(&name, snapshot, PutMode::Create).await.map(|_| ())
    }

    /// Checks that every data file exists with its size, removes those of interrupted attempts, and writes the manifest.
    pub async fn finish(self) -> Result<Manifest> {
        let Self { archive, version, plan: mut manifest } = self;
        let mut unused = Vec::new();
        for (part, span) in manifest.parts() {
            let index = read_index(&archive, &layout::index(version, part), &span).await?;
            let stored = archive.store.files(&layout::data_folder(version, part)).await?;
            let mut stored: HashMap<_, _> = stored.into_iter().collect();
            for file in index.files {
                if stored.remove(&file.name) != Some(file.stored_bytes) {
                    return Err(Error::Missing { file: archive.store.shown(&file.name) });
                }
                manifest.entries += file.entries;
                manifest.size_bytes += file.size_bytes;
                manifest.stored_bytes += file.stored_bytes;
            }
            unused.extend(stored.into_keys());
        }
        if !unused.is_empty() && !archive.store.replaces_on_create(layout::MARKER).await? {
            archive.store.delete(unused).await?;
        }
        archive.write(&layout::manifest(version), manifest.clone(), PutMode::Create).await?;
        Ok(manifest)
    }
}
