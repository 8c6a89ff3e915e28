//! A change log: every change of every key above a version, and from feature level 2 on those of the metadata.
//!
//! Invariant: a file has all changes between the two versions in its name. Files of two writers may overlap.

use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::layout;
use crate::records::{Checkpoint, LogChanges};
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
    pub fn new(archive: &Archive, start: Timestamp) -> Self {
        Self { archive: archive.clone(), start }
    }

    fn name(&self, file: LogFile) -> String {
        layout::log_file(self.start, file.after, file.until)
    }

    /// Writes a file.
    pub async fn append(&self, file: LogFile, changes: LogChanges) -> Result<()> {
        let name = self.name(file);
        self.archive.write(&name, changes, PutMode::Overwrite).await.map(|_| ())
    }

    /// Replaces the checkpoint. The files that it covers must be written.
    pub async fn set_checkpoint(&self, checkpoint: Checkpoint) -> Result<()> {
        let name = layout::checkpoint(self.start);
        self.archive.write(&name, checkpoint, PutMode::Overwrite).await.map(|_| ())
    }

    pub async fn checkpoint(&self) -> Result<Checkpoint> {
        self.archive.read(&layout::checkpoint(self.start)).await
    }

    pub async fn read(&self, file: LogFile) -> Result<LogChanges> {
        self.archive.read(&self.name(file)).await
    }

    /// The hours in which files end, in order. A log can be long, so its files are listed one hour at a time.
    pub(crate) async fn hours(&self) -> Result<Vec<u64>> {
        self.archive.numbers(&layout::log(self.start)).await
    }

    /// The files that end in an hour, in order.
    pub(crate) async fn files_of(&self, hour: u64) -> Result<Vec<LogFile>> {
        let names = self.archive.files(&layout::log_hour(self.start, hour)).await?;
        let versions = names.iter().filter_map(|(name, _)| layout::parse_log_file(name));
        let mut files: Vec<_> = versions.map(|(after, until)| LogFile { after, until }).collect();
        files.sort_unstable();
        Ok(files)
    }

    /// Files that together have all changes above `after` up to `until`, in order. They may have others, too. Fails if
    /// a file is missing, and with `Refused` if the log ends before `until`.
    pub async fn files(&self, after: Timestamp, until: Timestamp) -> Result<Vec<LogFile>> {
        // The checkpoint is read first, so that the list has every file that it covers.
        let checkpoint = self.checkpoint().await;
        let hours = self.hours().await?;
        let (earlier, later) =
            hours.split_at(hours.partition_point(|it| *it < layout::hour_of(after)));
        let mut cover = Cover { files: Vec::new(), reached: after, next: None };
        for hour in later {
            if cover.reached >= until {
                break;
            }
            cover.extend(self.files_of(*hour).await?, until);
        }
        let Cover { files, reached, next } = cover;
        if reached >= until {
            return Ok(files);
        }
        let checkpoint = checkpoint?;
        let files_until = Timestamp(checkpoint.files_until);
        if reached < files_until {
            // The missing file begins where another one ends, which may be before `after`.
            let hours = [earlier, &later[..later.len().min(1)]].concat();
            let after = if files.is_empty() { self.last_end(hours, after).await? } else { reached };
            let gap = LogFile { after, until: next.unwrap_or(files_until) };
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

    /// The last version up to `limit` at which a file of these hours ends; the start of the log if there is none.
    async fn last_end(&self, hours: Vec<u64>, limit: Timestamp) -> Result<Timestamp> {
        for hour in hours.into_iter().rev() {
            let ends = self.files_of(hour).await?.into_iter().map(|file| file.until);
            if let Some(end) = ends.filter(|end| *end <= limit).max() {
                return Ok(end);
            }
        }
        Ok(self.start)
    }

    /// Deletes the files that have no change above `version`.
    pub(crate) async fn delete_until(&self, version: Timestamp) -> Result<()> {
        let mut hours = self.hours().await?;
        hours.retain(|hour| *hour <= layout::hour_of(version));
        for hour in hours {
            let mut files = self.files_of(hour).await?;
            files.retain(|file| file.until <= version);
            self.archive.delete(files.into_iter().map(|file| self.name(file)).collect()).await?;
        }
        Ok(())
    }
}

/// Files that lead from a version to `reached` without a gap.
struct Cover {
    files: Vec<LogFile>,
    reached: Timestamp,
    /// Where the first file behind a gap begins.
    next: Option<Timestamp>,
}

impl Cover {
    /// Adds those files of the next hour that lead towards `until`. Files behind a gap are of no use: one of a later hour
    /// that closes the gap also reaches beyond them.
    fn extend(&mut self, hour: Vec<LogFile>, until: Timestamp) {
        for file in hour {
            if self.reached >= until {
                return;
            }
            if file.after > self.reached {
                self.next = Some(self.next.map_or(file.after, |next| next.min(file.after)));
            } else if file.until > self.reached {
                self.files.push(file);
                (self.reached, self.next) = (file.until, None);
            }
        }
    }
}
