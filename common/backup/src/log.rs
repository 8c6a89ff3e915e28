//! A change log: every change of every key above a version, and those of the metadata.
//!
//! Invariant: a file has all changes between the two versions in its name. Files of two writers may overlap, and a
//! merge may replace files by a wider one at any time.

use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::layout;
use crate::records::{Checkpoint, Entry, LogChanges, Rewrite, Rewrites};
use futures::stream::{self, BoxStream, StreamExt as _};
use object_store::PutMode;
use rangedb_types::Timestamp;

/// Files that a reader requests at the same time.
const CONCURRENT_FILES_MAX: usize = 4;
/// How often the files are listed while each listing has another gap.
const LISTINGS_MAX: usize = 8;

/// A change log in an archive.
#[derive(Clone)]
pub struct ChangeLog {
    archive: Archive,
    start: Timestamp,
    /// Stands for the stored checkpoint while that is older.
    pub(crate) known: Option<Checkpoint>,
}

/// A file with all changes above `after` up to `until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogFile {
    pub after: Timestamp,
    pub until: Timestamp,
}

impl LogFile {
    pub(crate) const fn contains(self, change: &Entry) -> bool {
        self.after.0 < change.version && change.version <= self.until.0
    }
}

impl ChangeLog {
    /// The log of the changes above `start`.
    pub fn new(archive: &Archive, start: Timestamp) -> Self {
        Self { archive: archive.clone(), start, known: None }
    }

    fn name(&self, file: LogFile) -> String {
        layout::log_file(self.start, file.after, file.until)
    }

    /// Writes a file.
    pub async fn append(&self, file: LogFile, changes: LogChanges) -> Result<()> {
        let name = self.name(file);
        self.archive.write(&name, changes, PutMode::Overwrite).await.map(|_| ())
    }

    /// Writes a file unless it exists.
    pub(crate) async fn create(&self, file: LogFile, changes: LogChanges) -> Result<()> {
        self.archive.write(&self.name(file), changes, PutMode::Create).await.map(|_| ())
    }

    pub(crate) async fn delete(&self, files: Vec<LogFile>) -> Result<()> {
        self.archive.store.delete(files.into_iter().map(|file| self.name(file)).collect()).await
    }

    /// Replaces the checkpoint. The files that it covers must be written.
    pub async fn set_checkpoint(&self, checkpoint: Checkpoint) -> Result<()> {
        let name = layout::checkpoint(self.start);
        self.archive.write(&name, checkpoint, PutMode::Overwrite).await.map(|_| ())
    }

    pub async fn checkpoint(&self) -> Result<Checkpoint> {
        self.archive.read(&layout::checkpoint(self.start)).await
    }

    /// Replaces the list of rewrites. It must have one before the checkpoint passes its beginning.
    pub async fn set_rewrites(&self, all: Vec<Rewrite>) -> Result<()> {
        let name = layout::rewrites(self.start);
        self.archive.write(&name, Rewrites { all }, PutMode::Overwrite).await.map(|_| ())
    }

    pub async fn rewrites(&self) -> Result<Vec<Rewrite>> {
        match self.archive.read::<Rewrites>(&layout::rewrites(self.start)).await {
            Err(Error::Missing { .. }) => Ok(Vec::new()),
            read => Ok(read?.all),
        }
    }

    pub async fn read(&self, file: LogFile) -> Result<LogChanges> {
        self.archive.read(&self.name(file)).await
    }

    /// Reads files in their order.
    pub(crate) fn read_each(&self, files: Vec<LogFile>) -> FileStream {
        let log = self.clone();
        let reads = stream::iter(files).map(move |file| {
            let log = log.clone();
            async move { (file, log.read(file).await) }
        });
        reads.buffered(CONCURRENT_FILES_MAX).boxed()
    }

    /// Begins to read the [`Self::files`] between two versions.
    pub async fn reader(&self, after: Timestamp, until: Timestamp) -> Result<ChangeLogReader> {
        let reads = self.read_each(self.files(after, until).await?);
        Ok(ChangeLogReader { log: self.clone(), reads, reached: after, until, failed: Vec::new() })
    }

    /// The hours in which files end, in order. A log can be long, so its files are listed one hour at a time.
    pub(crate) async fn hours(&self) -> Result<Vec<u64>> {
        self.archive.store.numbers(&layout::log(self.start)).await
    }

    /// The files that end in an hour, with their sizes.
    pub(crate) async fn sizes_of(&self, hour: u64) -> Result<Vec<(LogFile, u64)>> {
        let names = self.archive.store.files(&layout::log_hour(self.start, hour)).await?;
        let parse = |(name, size): (String, u64)| {
            layout::parse_log_file(&name).map(|(after, until)| (LogFile { after, until }, size))
        };
        Ok(names.into_iter().filter_map(parse).collect())
    }

    /// The files that end in an hour, in order.
    pub(crate) async fn files_of(&self, hour: u64) -> Result<Vec<LogFile>> {
        let mut files: Vec<_> = self.sizes_of(hour).await?.into_iter().map(|it| it.0).collect();
        files.sort_unstable();
        Ok(files)
    }

    /// Files that together have all changes above `after` up to `until`, in order. They may have others, too. Fails if
    /// a file is missing, and with `Refused` if the log ends before `until`.
    pub async fn files(&self, after: Timestamp, until: Timestamp) -> Result<Vec<LogFile>> {
        self.files_except(after, until, &[]).await
    }

    /// A listing is not atomic, so it can miss both a merged file and its sources. A gap counts if the next one has it too.
    async fn files_except(
        &self,
        after: Timestamp,
        until: Timestamp,
        excluded: &[LogFile],
    ) -> Result<Vec<LogFile>> {
        let mut gaps = Vec::new();
        loop {
            match self.list(after, until, excluded).await {
                Err(gap)
                    if !gap.is_retryable()
                        && gaps.last() != Some(&gap)
                        && gaps.len() < LISTINGS_MAX =>
                {
                    gaps.push(gap)
                }
                listed => return listed,
            }
        }
    }

    async fn list(
        &self,
        after: Timestamp,
        until: Timestamp,
        excluded: &[LogFile],
    ) -> Result<Vec<LogFile>> {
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
            let mut files = self.files_of(*hour).await?;
            files.retain(|file| !excluded.contains(file));
            cover.extend(files, until);
        }
        let Cover { files, reached, next } = cover;
        if reached >= until {
            return Ok(files);
        }
        let stored = checkpoint?;
        let checkpoint = self.known.filter(|known| known.until > stored.until).unwrap_or(stored);
        let files_until = Timestamp(checkpoint.files_until);
        if reached < files_until {
            // The missing file begins where another one ends, which may be before `after`.
            let hours = [earlier, &later[..later.len().min(1)]].concat();
            let after = if files.is_empty() { self.last_end(hours, after).await? } else { reached };
            let gap = LogFile { after, until: next.unwrap_or(files_until) };
            return Err(Error::Missing { file: self.archive.store.shown(&self.name(gap)) });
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
            self.delete(files).await?;
        }
        Ok(())
    }
}

type FileStream = BoxStream<'static, (LogFile, Result<LogChanges>)>;

/// Reads files that lead from one version to another without a gap, also while they are merged.
pub struct ChangeLogReader {
    log: ChangeLog,
    reads: FileStream,
    reached: Timestamp,
    until: Timestamp,
    /// The files that could not be read since the last one that could.
    failed: Vec<LogFile>,
}

impl ChangeLogReader {
    /// The next file, which may overlap earlier ones. A missing or damaged file is an error unless others have its changes.
    pub async fn next_file(&mut self) -> Result<Option<(LogFile, LogChanges)>> {
        while let Some((file, read)) = self.reads.next().await {
            let error = match read {
                Ok(changes) => {
                    self.reached = file.until;
                    self.failed.clear();
                    return Ok(Some((file, changes)));
                }
                Err(error) if error.is_retryable() => return Err(error),
                Err(error) => error,
            };
            self.failed.push(file);
            match self.log.files_except(self.reached, self.until, &self.failed).await {
                Ok(files) => self.reads = self.log.read_each(files),
                Err(other) => return Err(if other.is_retryable() { other } else { error }),
            }
        }
        Ok(None)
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
