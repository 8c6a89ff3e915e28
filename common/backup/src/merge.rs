//! Merges the small files of a change log, so that the time of a restore follows its bytes.
//!
//! A merged file is an ordinary one: `10-12`, `12-14` and `14-16` become `10-16`, in the folder of the same hour.
//!
//! Invariant: a file is deleted only after a wider one was read from the store, and has exactly its content between its
//! versions. The widest file therefore stays, wherever a merger is interrupted and however many run at the same time.

use crate::error::{Error, Result};
use crate::layout::hour_of;
use crate::log::{ChangeLog, LogFile};
use crate::part::FILE_BYTES;
use crate::records::{Entry, LogChanges, MetadataChange};
use rangedb_types::Timestamp;
use std::cmp::Reverse;

/// A larger file is left as it is: its bytes take longer than its request.
const SOURCE_BYTES_MAX: u64 = FILE_BYTES / 4;

/// Merges each change twice: with those that are new at the same call, and with all of its hour when that has ended.
pub struct LogMerger {
    pub reached: Timestamp,
}

/// The result of [`LogMerger::advance`].
#[derive(Debug, Default)]
pub struct MergeReport {
    pub deleted_files: usize,
    /// Names a file that was left out because it is damaged.
    pub problem: Option<Error>,
}

impl LogMerger {
    /// Leaves the hours before that of `version` as they are.
    pub const fn after(version: Timestamp) -> Self {
        Self { reached: version }
    }

    /// Merges the files that end by `until`, up to which the log must be written. Fails only if the store does.
    pub async fn advance(&mut self, log: &ChangeLog, until: Timestamp) -> Result<MergeReport> {
        let mut pass = MergePass { log, report: MergeReport::default() };
        let first = hour_of(self.reached);
        let mut hours = if first < hour_of(until) { log.hours().await? } else { vec![first] };
        hours.retain(|hour| (first..=hour_of(until)).contains(hour));
        for hour in hours {
            let mut files = log.sizes_of(hour).await?;
            if hour == hour_of(until) {
                files.retain(|(file, _)| self.reached < file.until && file.until <= until);
            }
            let end = files.iter().map(|(file, _)| file.until).max();
            pass.merge(files).await?;
            self.reached = self.reached.max(end.unwrap_or_default());
        }
        self.reached = self.reached.max(until);
        Ok(pass.report)
    }
}

struct MergePass<'a> {
    log: &'a ChangeLog,
    report: MergeReport,
}

/// Files of which each begins where the one before it ends, and their content.
#[derive(Default)]
struct AdjacentFiles {
    files: Vec<LogFile>,
    changes: LogChanges,
    memory_bytes: u64,
}

impl MergePass<'_> {
    async fn merge(&mut self, mut files: Vec<(LogFile, u64)>) -> Result<()> {
        if files.len() < 2 {
            return Ok(());
        }
        files.sort_unstable_by_key(|(file, _)| (file.after, Reverse(file.until)));
        files.dedup_by_key(|(file, _)| *file);
        let (mut files, mut sources) = (files.into_iter().peekable(), AdjacentFiles::default());
        while let Some((file, stored_bytes)) = files.next() {
            // These were left by an interrupted merge, or by a gateway that had lost the job.
            let mut nested = Vec::new();
            while let Some((inner, _)) = files.next_if(|(next, _)| next.until <= file.until) {
                nested.push(inner);
            }
            if nested.is_empty() && stored_bytes > SOURCE_BYTES_MAX {
                continue;
            }
            let Some(changes) = self.read(file).await? else { continue };
            if !self.delete_copies(&changes, nested).await? || !lies_within(&changes, file) {
                continue;
            }
            let bytes = memory_bytes(&changes);
            let is_adjacent = sources.files.last().is_some_and(|last| last.until == file.after);
            if !is_adjacent || sources.memory_bytes + bytes > FILE_BYTES {
                self.replace(std::mem::take(&mut sources)).await?;
            }
            sources.files.push(file);
            sources.changes.entries.extend(changes.entries);
            sources.changes.metadata.extend(changes.metadata);
            sources.memory_bytes += bytes;
        }
        self.replace(sources).await
    }

    async fn replace(&mut self, sources: AdjacentFiles) -> Result<()> {
        let [first, .., last] = sources.files[..] else { return Ok(()) };
        let merged = LogFile { after: first.after, until: last.until };
        self.log.create(merged, sources.changes.clone()).await?;
        if self.read(merged).await? == Some(sources.changes) {
            self.delete(sources.files).await?;
        }
        Ok(())
    }

    /// Deletes the nested files whose content the wider one has. Returns whether those were all.
    async fn delete_copies(&mut self, wider: &LogChanges, nested: Vec<LogFile>) -> Result<bool> {
        let mut copies = Vec::new();
        for &file in &nested {
            if self.read(file).await?.is_some_and(|changes| changes == part_of(wider, file)) {
                copies.push(file);
            }
        }
        let are_all = copies.len() == nested.len();
        if !copies.is_empty() {
            self.delete(copies).await?;
        }
        Ok(are_all)
    }

    async fn delete(&mut self, files: Vec<LogFile>) -> Result<()> {
        self.report.deleted_files += files.len();
        self.log.delete(files).await
    }

    /// `None` if the file is damaged, or if it was merged or deleted since it was listed.
    async fn read(&mut self, file: LogFile) -> Result<Option<LogChanges>> {
        match self.log.read(file).await {
            Ok(changes) => return Ok(Some(changes)),
            Err(error) if error.is_retryable() => return Err(error),
            Err(Error::Missing { .. }) => {}
            Err(error) => self.report.problem = Some(error),
        }
        Ok(None)
    }
}

/// False if a change of the metadata may have been made outside the versions of its file, as after a takeover. In a
/// merged file it would also count for the moments of the neighbours, whose metadata may be known exactly.
fn lies_within(changes: &LogChanges, file: LogFile) -> bool {
    changes.entries.iter().all(|entry| file.contains(entry))
        && changes.metadata.iter().all(|it| file.after.0 <= it.after && it.until <= file.until.0)
}

fn part_of(wider: &LogChanges, file: LogFile) -> LogChanges {
    let overlaps = |it: &&MetadataChange| it.until > file.after.0 && it.after < file.until.0;
    LogChanges {
        entries: wider.entries.iter().filter(|entry| file.contains(entry)).cloned().collect(),
        metadata: wider.metadata.iter().filter(overlaps).cloned().collect(),
    }
}

fn memory_bytes(changes: &LogChanges) -> u64 {
    let metadata = changes.metadata.iter().map(|change| change.snapshot.len() as u64);
    changes.entries.iter().map(Entry::memory_bytes).chain(metadata).sum()
}
