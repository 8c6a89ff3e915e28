//! Writes a backup, or continues one.
//!
//! Invariants: the plan, the index of a part and the manifest are written only if they do not exist, and data files have
//! random names; an index follows its data files, and the manifest follows everything else.
//!
//! An object store that ignores `If-None-Match` lets a late writer replace one of those files. Its index of the same part is
//! as good as the first, so its data files are kept there. An index of another plan is an error.

use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::layout::{self, MetadataFile};
use crate::part::PartWriter;
use crate::reader::read_index;
use crate::records::{Manifest, Rewrite};
use object_store::PutMode;
use rangedb_types::{Span, Timestamp};
use std::collections::HashMap;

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

    /// Begins or continues one of the [parts](Self::parts).
    pub async fn open_part(&self, part: usize, span: Span) -> Result<PartWriter<'_>> {
        PartWriter::open(&self.archive, self.version, part, span).await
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
