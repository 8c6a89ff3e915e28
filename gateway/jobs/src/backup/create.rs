//! Writes one full or incremental backup.

use super::etcd_stores::numbered_entries;
use super::rewrites;
use super::run::{Activity, Run};
use crate::runner::JobError;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use rangedb_backup::{
    Archive, BackupWriter, Catalog, Manifest, MetadataFile, SlicedEntries, read_state,
};
use rangedb_jobs::backup::{JobState, Location, Task};
use rangedb_types::{Span, Timestamp, planted};

/// Ranges and slices share a part until it has this size.
const PART_BYTES_MIN: u64 = 8 << 20;
/// Parts of a full backup that are written at the same time.
const CONCURRENT_PARTS_MAX: usize = 3;

/// Writes the backup of `version`, or what is missing of it. `parent` is zero for a full backup.
pub(super) async fn back_up(
    run: &Run,
    location: &Location,
    version: Timestamp,
    parent: Timestamp,
) -> Result<String, JobError> {
    let archive = run.archive(location).await?;
    let chain =
        if parent.is_zero() { Vec::new() } else { Catalog::read(&archive).await?.chain(parent)? };
    let ranges = run.jobs.range_sizes(true).await?;
    run.begin_phase("writing a backup", ranges.iter().map(|(_, bytes)| bytes).sum());
    let mut writer = BackupWriter::begin(&archive, version, parent, part_bounds(ranges)).await?;
    let mut unfinished = rewrites::recent(&run.jobs).await?;
    unfinished.retain(|rewrite| rewrite.contains(version));
    writer.describe(matches!(run.job.task, Task::Backup { .. }), unfinished);
    // An incremental backup keeps a file of each earlier one in memory for every part.
    let concurrent = if chain.is_empty() { CONCURRENT_PARTS_MAX } else { 1 };
    let backup = Backup { run, archive: &archive, writer: &writer, chain, version };
    // First, because a restore needs the state of the version.
    backup.write_metadata(MetadataFile::Portable).await?;
    let parts = stream::iter(writer.parts()).map(Ok);
    parts
        .try_for_each_concurrent(concurrent, |(part, span)| backup.write_part(part, span))
        .boxed()
        .await?;
    // Last, because a recovery of placement needs the newest state.
    backup.write_metadata(MetadataFile::Complete).await?;
    // A schedule discards a backup that no job owns and that then lacks this file. So if the job still owns it now, it is
    // never discarded, however late the manifest arrives.
    if !planted!("manifest-follows-lost-job") {
        run.report(JobState::Running).await?;
    }
    let Manifest { entries, stored_bytes, .. } = writer.finish().await?;
    run.update(|progress| (progress.backing_up, progress.last_backup) = (Timestamp::ZERO, version));
    let what = if parent.is_zero() { "keys" } else { "changed keys" };
    Ok(format!("backed up version {version}: {entries} {what} in {stored_bytes} bytes"))
}

/// The keys at which parts begin. They increase, even if ranges have changed while they were listed.
fn part_bounds(ranges: Vec<(Vec<u8>, u64)>) -> Vec<Vec<u8>> {
    let (mut bounds, mut part_bytes) = (Vec::<Vec<u8>>::new(), 0);
    for (start, bytes) in ranges {
        if part_bytes >= PART_BYTES_MIN && start[..] > *bounds.last().map_or(&[][..], Vec::as_slice)
        {
            bounds.push(start);
            part_bytes = 0;
        }
        part_bytes += bytes;
    }
    bounds
}

struct Backup<'a> {
    run: &'a Run,
    archive: &'a Archive,
    writer: &'a BackupWriter,
    /// The backups on which this one builds.
    chain: Vec<Manifest>,
    version: Timestamp,
}

impl Backup<'_> {
    async fn write_metadata(&self, file: MetadataFile) -> Result<(), JobError> {
        let snapshot = self.run.jobs.export_metadata(file, self.archive.is_encrypted()).await?;
        Ok(self.writer.write_metadata(file, snapshot).await?)
    }

    async fn write_part(&self, part: usize, span: Span) -> Result<(), JobError> {
        let mut writer = self.writer.open_part(part, span).await?;
        self.run.add_done(writer.written_bytes());
        let Some(rest) = writer.rest().cloned() else { return Ok(()) };
        let version = if planted!("backup-reads-present") {
            self.run.jobs.now().await?
        } else {
            self.version
        };
        let present = numbered_entries(self.run, &rest, version);
        let mut entries = if self.chain.is_empty() {
            SlicedEntries::new(present, self.run.slice_bytes())
        } else {
            let earlier = read_state(self.archive, &self.chain, &rest).err_into().boxed();
            SlicedEntries::of_difference(
                earlier,
                present,
                |earlier, present| earlier == Some(present),
                self.run.slice_bytes(),
            )
        };
        while writer.rest().is_some() {
            writer.write_slice(&mut entries).await?;
            self.run.set_error(Activity::Main, None);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_ranges_share_a_part_and_bounds_increase() {
        let half = PART_BYTES_MIN / 2;
        let ranges = [("", 2), ("", 0), ("c", 1), ("d", 1), ("e", 2), ("d", 2), ("x", 0)];
        let ranges = ranges.map(|(start, halves)| (start.into(), halves * half));
        assert_eq!(part_bounds(ranges.into()), [b"c", b"e", b"x"]);
    }
}
