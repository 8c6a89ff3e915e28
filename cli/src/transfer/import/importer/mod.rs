//! Decides in which order the records of a source are written, and keeps the progress.
//!
//! Windows are written as they come while the keys ascend. From the first one that is out of order, the windows of a file
//! are sorted on disk, so that no run overlaps an earlier one. The records that are sorted together are a *section*.
//!
//! Invariants: a window or section is written completely before the next one begins, so the last record of a key wins;
//! records are skipped only if this cluster has acknowledged them, and the import has not replaced them by earlier ones.

#[cfg(test)]
mod tests;

use super::resume::{Digest, Progress, Section, StateFile};
use super::sort_file::SortFile;
use super::source::{self, Skipped, Source};
use super::window::{ImportWindow, Windows};
use super::write::RecordStore;
use crate::support::exit::Failure;
use crate::support::temporary;
use crate::support::user_file::{shown, try_blocking};
use indicatif::ProgressBar;
use rangedb_cli_formats::excerpt;
use std::path::PathBuf;

/// Bounds the memory of a merge.
const SECTION_WINDOWS_MAX: usize = 1_024;
const OTHER_FILE: &str = "belongs to another file, or the records that were imported have changed";

/// Where records are sorted, and the limits of a section.
#[derive(Clone)]
pub struct SortSpace {
    folder: PathBuf,
    bytes_max: u64,
    windows_max: usize,
}

impl SortSpace {
    pub fn from_environment() -> Self {
        Self { folder: temporary::folder(), bytes_max: u64::MAX, windows_max: SECTION_WINDOWS_MAX }
    }
}

pub struct Importer<S> {
    pub store: S,
    pub state: Option<StateFile>,
    pub bar: ProgressBar,
    pub window_bytes: usize,
    /// `None`: all windows are written as they come.
    pub sort_space: Option<SortSpace>,
    /// What the cluster has acknowledged.
    pub done: Progress,
    /// The number of records that were skipped because an earlier run had written them.
    pub resumed: u64,
}

impl<S: RecordStore> Importer<S> {
    /// Skips the records at the start of the file that an earlier run has imported. Returns the others.
    pub async fn resume(&mut self, source: Source) -> Result<Windows, Failure> {
        self.done = self.state.as_ref().map_or(Ok(None), StateFile::load)?.unwrap_or_default();
        let (source, skipped) = source.skip_done(self.done.clone()).await?;
        let digest = self.check_skipped(skipped, self.done.section.is_some()).await?;
        self.resumed = self.done.records;
        if self.resumed > 0 {
            self.notify(&format!("resuming after record {}", self.resumed));
        }
        Ok(Windows::new(source.read(), self.done.records, digest, self.window_bytes))
    }

    /// Writes all windows. An error of the source is returned after the records before it are written.
    pub async fn write_all(&mut self, mut windows: Windows) -> Result<(), Failure> {
        loop {
            windows.consume(async |window| self.write_unless_sorted_first(window).await).await?;
            let Some(space) = self.sort_space.clone().filter(|_| windows.has_more()) else {
                return windows.finish();
            };
            if let Some((file, end)) = self.sort_section(&mut windows, space).await? {
                self.write_section(&file, end).await?;
            }
        }
    }

    /// Returns the window if a section begins with it.
    async fn write_unless_sorted_first(
        &mut self,
        window: ImportWindow,
    ) -> Result<Option<ImportWindow>, Failure> {
        if self.sort_space.is_some() && (!window.was_in_order || self.done.section.is_some()) {
            return Ok(Some(window));
        }
        self.forget_section().await?;
        self.store.write(window.records).await?;
        self.save(window.progress).await.map(|()| None)
    }

    /// Moves windows into a temporary file. Returns it with the progress after them, unless none fits.
    async fn sort_section(
        &mut self,
        windows: &mut Windows,
        space: SortSpace,
    ) -> Result<Option<(SortFile, Progress)>, Failure> {
        let (folder, windows_max) = (shown(&space.folder), space.windows_max);
        let create = move || Ok(SortFile::create(&space.folder, space.bytes_max));
        let mut file = match try_blocking(create).await? {
            Ok(file) => file,
            Err(error) => {
                self.stop_sorting(&folder, &error);
                return Ok(None);
            }
        };
        self.notify(&format!("sorting the records in {folder}"));
        let mut end = None;
        let append = async |window: ImportWindow| {
            if file.segments() == windows_max {
                return Ok(Some(window));
            }
            let mut longer = file.clone();
            let append = move || Ok((longer.append(&window.records).map(|()| longer), window));
            match try_blocking(append).await? {
                (Ok(longer), window) => (file, end) = (longer, Some(window.progress)),
                (Err(error), window) => {
                    self.stop_sorting(&folder, &error);
                    return Ok(Some(window));
                }
            }
            Ok(None)
        };
        windows.consume(append).await?;
        Ok(end.map(|end| (file, end)))
    }

    fn stop_sorting(&mut self, folder: &str, error: &std::io::Error) {
        self.sort_space = None;
        self.notify(&format!(
            "cannot sort in {folder}: {error}; the import goes on more slowly without it (TMPDIR chooses another folder)"
        ));
    }

    /// `end` is the progress after the section.
    async fn write_section(&mut self, file: &SortFile, end: Progress) -> Result<(), Failure> {
        let (source_position, source_bytes) = (self.bar.position(), self.bar.length());
        let mut merged = self.resume_section(file, end.records).await?;
        let write = async |ImportWindow { records, progress: written, .. }| {
            self.store.write(records).await?;
            let section = Section { end: end.records, written };
            self.save(self.done.with_section(Some(section))).await.map(|()| None)
        };
        merged.consume(write).await?;
        merged.finish()?;
        self.bar.set_length(source_bytes.unwrap_or_default());
        self.bar.set_position(source_position);
        self.save(end).await
    }

    /// The windows of a section in key order, without the records that an earlier run has written.
    async fn resume_section(&mut self, file: &SortFile, end: u64) -> Result<Windows, Failure> {
        if let Some(earlier) = self.done.section.clone() {
            let (count, is_same_section) = (earlier.written.records, earlier.end == end);
            let mut rest = file.merge(&self.bar);
            let skip = move || Ok((source::skip(&mut rest, &earlier.written)?, rest));
            let (skipped, rest) = try_blocking(skip).await?;
            // A section of the same file ends elsewhere after a line was mended, or with another amount of free space.
            if skipped.is_some() || is_same_section {
                let digest = self.check_skipped(skipped, false).await?;
                self.resumed += count;
                self.notify(&format!("resuming after record {count} of the sorted records"));
                return Ok(Windows::new(
                    source::read(rest, drop),
                    count,
                    digest,
                    self.window_bytes,
                ));
            }
            self.forget_section().await?;
        }
        self.notify("writing the sorted records");
        let all = source::read(file.merge(&self.bar), drop);
        Ok(Windows::new(all, 0, Digest::default(), self.window_bytes))
    }

    /// Must precede writes in another order, which may replace the section's keys by earlier records.
    async fn forget_section(&mut self) -> Result<(), Failure> {
        if self.done.section.is_none() {
            return Ok(());
        }
        self.notify("the records that the last run had sorted are written again");
        self.save(self.done.with_section(None)).await
    }

    /// Refuses the state of another file or cluster. Returns the digest of the skipped records.
    /// `may_be_replaced`: later records of their keys may have been written.
    async fn check_skipped(
        &self,
        skipped: Option<Skipped>,
        may_be_replaced: bool,
    ) -> Result<Digest, Failure> {
        let Some(state) = &self.state else { return Ok(Digest::default()) };
        let Skipped { digest, samples } = skipped.ok_or_else(|| state.refusal(OTHER_FILE))?;
        if self.done.cluster.is_some() && self.done.cluster == state.cluster {
            return Ok(digest);
        }
        // Without both ids, only the data can show that this is the cluster of the earlier run. Some of the keys may have
        // expired or changed since.
        let (sampled, mut different) = (samples.len(), 0);
        for (key, value) in samples {
            let stored = self.store.get(key.clone()).await?;
            different +=
                usize::from(stored.is_none_or(|it| !may_be_replaced && Digest::of(&it) != value));
            if 2 * different > sampled {
                let key = excerpt(&key);
                let why =
                    format!("may belong to another cluster: `{key}` is not stored as in the file");
                return Err(state.refusal(&why));
            }
        }
        Ok(digest)
    }

    async fn save(&mut self, progress: Progress) -> Result<(), Failure> {
        self.done = progress.clone();
        let Some(state) = self.state.clone() else { return Ok(()) };
        try_blocking(move || state.save(progress)).await
    }

    fn notify(&self, message: &str) {
        self.bar.suspend(|| eprintln!("rangedb-cli: {message}"));
    }
}
