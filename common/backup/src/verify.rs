//! Reads files only to find those that are missing or damaged.

use crate::archive::Archive;
use crate::catalog::Catalog;
use crate::error::{Error, Result};
use crate::layout::MetadataFile;
use crate::log::{ChangeLog, LogFile};
use crate::reader::{data_files, read_data, read_metadata};
use crate::records::{Entry, Manifest};
use futures::{StreamExt as _, stream};
use rangedb_types::{Span, Timestamp};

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
            let log = ChangeLog::new(self.archive, *start);
            let first = catalog.backups.range(start..).next().map(|(version, _)| *version);
            if let (Some(checkpoint), Some(first)) = (self.record(checkpoint.clone())?, first) {
                self.record(log.files(first, Timestamp(checkpoint.until)).await)?;
            }
            for hour in log.hours().await? {
                self.check_log(&log, log.files_of(hour).await?).await?;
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

    /// Reads files of a change log.
    pub async fn check_log(&mut self, log: &ChangeLog, files: Vec<LogFile>) -> Result<()> {
        let mut reads =
            stream::iter(files).map(|file| log.read(file)).buffered(CONCURRENT_MAX).boxed();
        while let Some(changes) = reads.next().await {
            self.record_file(changes.map(|changes| changes.entries))?;
        }
        Ok(())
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
