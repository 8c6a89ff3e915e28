//! A change log: every change of every key above a version.
//!
//! Invariant: a file has all changes between the two versions in its name. Files of two writers may overlap.

use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::layout;
use crate::records::{Checkpoint, Entries, Entry};
use object_store::PutMode;
use rangedb_types::Timestamp;

/// A change log in an archive.
#[derive(Clone)]
pub struct ChangeLog {
    archive: Archive,
    start: Timestamp,
}

/// A file with all changes above `after` up to `until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogFile {
    pub after: Timestamp,
    pub until: Timestamp,
}

impl ChangeLog {
    /// The log of the changes above `start`.
    #[must_use]
    pub fn new(archive: &Archive, start: Timestamp) -> Self {
        Self { archive: archive.clone(), start }
    }

    fn name(&self, file: LogFile) -> String {
        layout::log_file(self.start, file.after, file.until)
    }

    /// Writes a file. `entries` are ordered by version.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn append(&self, file: LogFile, entries: Vec<Entry>) -> Result<()> {
        let name = self.name(file);
        self.archive.write(&name, Entries { entries }, PutMode::Overwrite).await.map(|_| ())
    }

    /// Replaces the checkpoint. The files that it covers must be written.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn set_checkpoint(&self, checkpoint: Checkpoint) -> Result<()> {
        let name = layout::checkpoint(self.start);
        self.archive.write(&name, checkpoint, PutMode::Overwrite).await.map(|_| ())
    }

    /// # Errors
    /// The file is missing or damaged; those of the store.
    pub async fn checkpoint(&self) -> Result<Checkpoint> {
        self.archive.read(&layout::checkpoint(self.start)).await
    }

    /// # Errors
    /// As [`Self::checkpoint`].
    pub async fn read(&self, file: LogFile) -> Result<Vec<Entry>> {
        Ok(self.archive.read::<Entries>(&self.name(file)).await?.entries)
    }

    /// All files, in order.
    pub(crate) async fn all_files(&self) -> Result<Vec<LogFile>> {
        let names = self.archive.files(&layout::log(self.start)).await?;
        let versions = names.iter().filter_map(|(name, _)| layout::parse_log_file(name));
        let mut files: Vec<_> = versions.map(|(after, until)| LogFile { after, until }).collect();
        files.sort_unstable();
        Ok(files)
    }

    /// Files that together have all changes above `after` up to `until`, in order. They may have others, too.
    ///
    /// # Errors
    /// The first file that is missing; `Refused` if the log ends before `until`; those of the store.
    pub async fn files(&self, after: Timestamp, until: Timestamp) -> Result<Vec<LogFile>> {
        // The checkpoint is read first, so that the list has every file that it covers.
        let checkpoint = self.checkpoint().await;
        let all = self.all_files().await?;
        let (files, reached) = cover(&all, after, until);
        if reached >= until {
            return Ok(files);
        }
        let checkpoint = checkpoint?;
        let files_until = Timestamp(checkpoint.files_until);
        if reached < files_until {
            let before = all.iter().map(|file| file.until).filter(|end| *end <= reached).max();
            let next = all.iter().map(|file| file.after).find(|start| *start > reached);
            let gap =
                LogFile { after: before.unwrap_or(self.start), until: next.unwrap_or(files_until) };
            return Err(Error::Missing { file: self.archive.shown(&self.name(gap)) });
        }
        if until.0 > checkpoint.until {
            let end = checkpoint.until.max(reached.0);
            let message =
                format!("version {until} cannot be restored: the change log ends at {end}");
            return Err(Error::Refused(message));
        }
        Ok(files)
    }

    /// Deletes the files that have no change above `version`.
    pub(crate) async fn delete_until(&self, version: Timestamp) -> Result<()> {
        let mut files = self.all_files().await?;
        files.retain(|file| file.until <= version);
        self.archive.delete(files.into_iter().map(|file| self.name(file)).collect()).await
    }
}

/// Files that lead from `after` towards `until` without a gap, and the version that they reach.
fn cover(all: &[LogFile], after: Timestamp, until: Timestamp) -> (Vec<LogFile>, Timestamp) {
    let (mut files, mut reached) = (Vec::new(), after);
    for file in all {
        if reached >= until || file.after > reached {
            break;
        }
        if file.until > reached {
            files.push(*file);
            reached = file.until;
        }
    }
    (files, reached)
}
