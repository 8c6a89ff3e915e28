//! Reads files only to find those that are missing or damaged.

use crate::archive::Archive;
use crate::catalog::Catalog;
use crate::error::{Error, Result};
use crate::layout::MetadataFile;
use crate::log::{ChangeLog, LogFile};
use crate::reader::{data_files, read_data, read_metadata};
use crate::records::{Entry, Manifest, MetadataChange};
use futures::StreamExt as _;
use rangedb_types::{Span, Timestamp};
use std::collections::BTreeSet;

/// Further problems are only counted.
const PROBLEMS_NAMED_MAX: usize = 10;
/// Files that are read at the same time.
const CONCURRENT_MAX: usize = 4;

/// Collects the problems of files. Its functions fail only if the store does.
pub struct Verifier<'a> {
    archive: &'a Archive,
    /// Gets the entries of every intact file.
    inspect: &'a (dyn Fn(&[Entry]) + Sync),
    problems: Vec<String>,
    problems_not_named: usize,
}

impl<'a> Verifier<'a> {
    pub fn new(archive: &'a Archive, inspect: &'a (dyn Fn(&[Entry]) + Sync)) -> Self {
        Self { archive, inspect, problems: Vec::new(), problems_not_named: 0 }
    }

    fn record<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Ok(value) => return Ok(Some(value)),
            Err(error) if error.is_retryable() => return Err(error),
            Err(error) if self.problems.contains(&error.to_string()) => {}
            Err(_) if self.problems.len() >= PROBLEMS_NAMED_MAX => self.problems_not_named += 1,
            Err(error) => self.problems.push(error.to_string()),
        }
        Ok(None)
    }

    fn record_file(&mut self, entries: Result<Vec<Entry>>) -> Result<()> {
        if let Some(entries) = self.record(entries)? {
            (self.inspect)(&entries);
        }
        Ok(())
    }

    /// Reads all that any restore may need.
    pub async fn check_all(&mut self, catalog: &Catalog) -> Result<()> {
        for (version, manifest) in &catalog.backups {
            self.record(catalog.chain(*version))?;
            if let Ok(manifest) = manifest {
                self.check_backup(manifest, &Span::all()).await?;
            }
        }
        for (start, checkpoint) in &catalog.logs {
            let log = catalog.log(*start);
            self.record(log.rewrites().await)?;
            for hour in log.hours().await? {
                self.check_hour(&log, hour).await?;
            }
            let first =
                catalog.backups.range(catalog.first_version(*start)..).next().map(|it| *it.0);
            if let (Some(checkpoint), Some(first)) = (self.record(checkpoint.clone())?, first) {
                self.record(log.files(first, Timestamp(checkpoint.until)).await)?;
            }
        }
        Ok(())
    }

    /// Reads the metadata of a backup, and its files with keys of a span.
    pub async fn check_backup(&mut self, backup: &Manifest, span: &Span) -> Result<()> {
        let archive = self.archive;
        for file in MetadataFile::ALL {
            self.record(read_metadata(archive, Timestamp(backup.version), file).await)?;
        }
        let files = data_files(archive, backup, span);
        let reads = files.map(|file| async move { read_data(archive, &file?, span).await });
        let mut reads = reads.buffered(CONCURRENT_MAX).boxed();
        while let Some(entries) = reads.next().await {
            self.record_file(entries)?;
        }
        Ok(())
    }

    /// Reads the changes above `after` up to `until`, as far as the first problem. `inspect_metadata` gets those of the
    /// metadata.
    pub async fn check_log(
        &mut self,
        log: &ChangeLog,
        after: Timestamp,
        until: Timestamp,
        mut inspect_metadata: impl FnMut(Vec<MetadataChange>),
    ) -> Result<()> {
        let Some(mut reader) = self.record(log.reader(after, until).await)? else { return Ok(()) };
        while let Some((_, mut changes)) = self.record(reader.next_file().await)?.flatten() {
            changes.entries.retain(|entry| LogFile { after, until }.contains(entry));
            (self.inspect)(&changes.entries);
            inspect_metadata(changes.metadata);
        }
        Ok(())
    }

    /// Reads every file of an hour. Files that are merged meanwhile are in a new one, so the hour is listed until it has no
    /// unread file that begins before the end of the first listing. The caller then looks for gaps.
    async fn check_hour(&mut self, log: &ChangeLog, hour: u64) -> Result<()> {
        let (mut files, mut intact_or_named) = (log.files_of(hour).await?, BTreeSet::new());
        let end = files.iter().map(|file| file.until).max().unwrap_or(Timestamp::MAX);
        let mut missing = BTreeSet::new();
        loop {
            let mut reads = log.read_each(files);
            while let Some((file, read)) = reads.next().await {
                // A missing file is a problem if it is listed again.
                if !(matches!(read, Err(Error::Missing { .. })) && missing.insert(file)) {
                    intact_or_named.insert(file);
                    self.record_file(read.map(|changes| changes.entries))?;
                }
            }
            files = log.files_of(hour).await?;
            files.retain(|file| file.after < end && !intact_or_named.contains(file));
            if files.is_empty() {
                return Ok(());
            }
        }
    }

    /// Fails with `Refused`, which lists the problems, if the checks have found any.
    pub fn finish(mut self) -> Result<()> {
        if self.problems_not_named > 0 {
            self.problems.push(format!("and {} more files", self.problems_not_named));
        }
        if self.problems.is_empty() {
            Ok(())
        } else {
            Err(Error::Refused(self.problems.join("\n")))
        }
    }
}
