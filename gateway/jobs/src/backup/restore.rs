//! Restores a moment: a full backup, the incremental ones after it, and then the change log.
//!
//! Invariants: nothing is written before every needed file was read and found intact; repeating all steps from any
//! stored progress on leads to the same keys.

use super::registry::Jobs;
use super::restore_checks::{Survey, no_keys};
use super::run::Run;
use super::spread::{self, Slice};
use super::target::{self, WhenFull};
use super::{etcd_stores, metadata_restore};
use crate::runner::{JobError, scan};
use bytes::Bytes;
use futures::future::join;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use rangedb_backup::{
    Archive, ChangeLog, ChangeSet, Entry, EntryKind, LogChanges, Manifest, MetadataChange,
    Verifier, data_files, read_data,
};
use rangedb_gateway_core::dispatch::BULK_BYTES_MIN;
use rangedb_gateway_core::errors::Failure;
use rangedb_jobs::backup::Restore;
use rangedb_types::{Span, Timestamp};

/// Files that are read or written at the same time: consecutive ones, and those of all slices together.
const CONCURRENT_FILES_MAX: usize = 3;
const ALL_CONCURRENT_FILES_MAX: usize = 6;
/// Changes are combined until they use this much memory, so that a key that changes often is written rarely.
const CHANGES_BYTES_MAX: u64 = 16 << 20;

pub(super) async fn is_empty(jobs: &Jobs, prefix: &[u8]) -> Result<bool, JobError> {
    let now = jobs.now().await?;
    Ok(scan::keys(jobs, &Span::of_prefix(prefix), now).try_next().await?.is_none())
}

/// Refuses a target that has keys.
pub(super) async fn check_empty(jobs: &Jobs, prefix: &[u8]) -> Result<(), JobError> {
    if is_empty(jobs, prefix).await? {
        return Ok(());
    }
    let what =
        if prefix.is_empty() { "the cluster has keys" } else { "the target prefix has keys" };
    Err(JobError::Refused(format!(
        "{what}, and a restore overwrites nothing; restore under another prefix with --into, or delete them if they are no longer needed"
    )))
}

pub(super) async fn restore(run: &Run, task: &Restore) -> Result<String, JobError> {
    let archive = run.archive(&task.location).await?;
    let catalog = run.jobs.catalog(&archive).await?;
    let chain = catalog.chain(task.backup)?;
    let log = match catalog.log_after(task.backup) {
        _ if task.to == task.backup => None,
        // A gap is reported before the backups are read.
        Some(log) => log.files(task.backup, task.to).await.map(|_| Some(log))?,
        None => return Err(JobError::Refused("the change log was deleted".to_owned())),
    };
    let restorer =
        Restorer { run, task, archive, chain, log, source: Span::of_prefix(&task.prefix) };
    if !run.progress().has_written {
        restorer.check_files().await?;
    }
    let write = async {
        restorer.write_backups().await?;
        restorer.replay_log().await
    };
    let is_large = restorer.chain.iter().map(|it| it.size_bytes).sum::<u64>() >= BULK_BYTES_MIN;
    let target = is_large.then(|| Span::of_prefix(&task.into));
    let logged = spread::keeping_apart(&run.jobs, target.as_slice(), write.boxed()).await?;
    if is_empty(&run.jobs, &task.into).await? {
        // The target holds nothing, so it opens again.
        run.update(|progress| progress.has_written = false);
        return Err(no_keys(task));
    }
    let mut lines = vec![format!("restored version {}", task.to)];
    let snapshot = metadata_restore::snapshot(task, &restorer.archive, logged.as_ref()).await?;
    let with_secrets = restorer.archive.is_encrypted();
    lines.extend(etcd_stores::add_restored(run, task, snapshot, with_secrets).await?);
    if task.metadata {
        let source = (&restorer.archive, &catalog);
        lines.extend(metadata_restore::restore(run, task, source, logged).await?);
    }
    Ok(lines.join("\n"))
}

struct Restorer<'a> {
    run: &'a Run,
    task: &'a Restore,
    archive: Archive,
    chain: Vec<Manifest>,
    /// The change log that leads from the backup to the moment.
    log: Option<ChangeLog>,
    /// The keys of the backup that are restored.
    source: Span,
}

impl Restorer<'_> {
    /// The name in the target of a key of the source.
    fn target_key(&self, key: &[u8]) -> Bytes {
        [&self.task.into[..], &key[self.task.prefix.len()..]].concat().into()
    }

    fn target_span(&self, span: &Span) -> Span {
        let end = if span.end == self.source.end {
            Span::of_prefix(&self.task.into).end
        } else {
            self.target_key(&span.end).into()
        };
        Span { start: self.target_key(&span.start).into(), end }
    }

    async fn check_files(&self) -> Result<(), JobError> {
        self.run.begin_phase("checking files", self.chain.iter().map(|it| it.size_bytes).sum());
        let survey = Mutex::new(Survey::new(self.run, self.task).await?);
        let inspect = |entries: &[Entry]| {
            let is_written =
                |it: &&Entry| it.kind() != EntryKind::DeleteRange && self.source.contains(&it.key);
            let (written, mut survey) = (entries.iter().filter(is_written), survey.lock());
            self.run.add_done(written.clone().map(Entry::size_bytes).sum());
            written.for_each(|entry| survey.add(&self.target_key(&entry.key), entry));
        };
        let mut verifier = Verifier::new(&self.archive, &inspect);
        for backup in &self.chain {
            verifier.check_backup(backup, &self.source).await?;
        }
        let (task, mut logged) = (self.task, metadata_restore::LoggedMetadata::default());
        if let Some(log) = &self.log {
            verifier.check_log(log, task.backup, task.to, |it| logged.add(task, it)).await?;
        }
        verifier.finish()?;
        let logged = logged.last_change(task, &self.archive).await?;
        let snapshot = metadata_restore::snapshot(task, &self.archive, logged.as_ref()).await?;
        survey.into_inner().check(self.run, task, &self.archive, snapshot).await
    }

    async fn write(&self, mut entries: Vec<Entry>) -> Result<(), JobError> {
        for entry in &mut entries {
            entry.key = self.target_key(&entry.key);
        }
        let (run, to, all) = (self.run, self.task.to, || scan::stream_of(entries.clone()));
        match target::write(run, all(), to, WhenFull::Return).await {
            Err(error) if error.is_keyspace_full() => {
                target::delete(run, all()).await?;
                target::write(run, all(), to, WhenFull::Wait).await.map(|_| ())
            }
            written => written.map(|_| ()),
        }
    }

    async fn close_target(&self) -> Result<(), JobError> {
        let run = self.run;
        target::close(run, &[Span::of_prefix(&self.task.into)]).await?;
        if !run.progress().has_written {
            check_empty(&run.jobs, &self.task.into).await?;
            run.begin_phase("writing keys", run.progress().done_bytes);
        }
        target::begin_writing(run).await
    }

    /// Closes the target and writes the data files, which are numbered through all backups. Those of one backup have
    /// different keys, so their order does not matter. The ranges of a group are prepared during the step before it.
    async fn write_backups(&self) -> Result<(), JobError> {
        let no_backup = || JobError::Refused("the job names no backup".to_owned());
        let (full, incremental) = self.chain.split_first().ok_or_else(no_backup)?;
        let group_size = spread::group_size(&self.run.jobs).await?;
        let list_files = || data_files(&self.archive, full, &self.source);
        let slices = spread::slices(list_files, &self.source, group_size).await?;
        let (restored, mut step) =
            (self.run.progress().restored_files, self.close_target().boxed());
        // The spans that `step` writes, if each has a range of its own.
        let (cluster, mut kept) = (&self.run.jobs, Vec::new());
        for group in slices.chunks(group_size) {
            if group.iter().any(|slice| slice.files.end > restored) {
                let spread = if slices.len() > 1 { group } else { &[] };
                let next: Vec<_> = spread.iter().map(|it| self.target_span(&it.span)).collect();
                kept.extend_from_slice(&next);
                let work = join(step, spread::prepare_ranges(cluster, next.clone()));
                spread::keeping_apart(cluster, &kept, work.boxed()).await.0?;
                (step, kept) = (self.write_group(full, group).boxed(), next);
            }
        }
        spread::keeping_apart(cluster, &kept, step).await?;
        let mut files = slices.last().map_or(0, |slice| slice.files.end);
        for backup in incremental {
            files = self.write_files(backup, &self.source, files, CONCURRENT_FILES_MAX).await?;
        }
        Ok(())
    }

    async fn write_group(&self, backup: &Manifest, group: &[Slice]) -> Result<(), JobError> {
        let each = (ALL_CONCURRENT_FILES_MAX / group.len()).clamp(1, CONCURRENT_FILES_MAX);
        let writes: Vec<_> = group
            .iter()
            .map(|it| self.write_files(backup, &it.span, it.files.start, each).boxed())
            .collect();
        let mut written = stream::iter(writes).boxed().buffered(ALL_CONCURRENT_FILES_MAX).boxed();
        while let Some(number) = written.try_next().await? {
            self.run.update(|it| it.restored_files = it.restored_files.max(number));
        }
        Ok(())
    }

    /// Writes the files of a span, and returns the number of the last one.
    async fn write_files(
        &self,
        backup: &Manifest,
        span: &Span,
        files_before: u64,
        concurrent: usize,
    ) -> Result<u64, JobError> {
        let files = data_files(&self.archive, backup, span).zip(stream::iter(files_before + 1..));
        // Boxed as in `write_group`, so that the queue is compiled once.
        let written = files.map(|(file, number)| {
            let write = async move {
                let file = file?;
                if number > self.run.progress().restored_files {
                    self.write(read_data(&self.archive, &file, &self.source).await?).await?;
                }
                Ok::<_, JobError>(number)
            };
            write.boxed()
        });
        let (mut written, mut last) = (written.boxed().buffered(concurrent).boxed(), files_before);
        while let Some(number) = written.try_next().await? {
            // The progress must not pass an unfinished file of an earlier slice.
            self.run.update(|progress| {
                if (files_before..number).contains(&progress.restored_files) {
                    progress.restored_files = number;
                }
            });
            last = number;
        }
        Ok(last)
    }

    /// Returns the last change of the metadata.
    async fn replay_log(&self) -> Result<Option<MetadataChange>, JobError> {
        let Some(log) = &self.log else { return Ok(None) };
        let (mut reached, to) =
            (self.run.progress().replayed_until.max(self.task.backup), self.task.to);
        // Also the files that were replayed before, because they may have the metadata.
        let mut files = log.reader(self.task.backup, to).await?;
        let (mut changes, mut bytes) = (ChangeSet::default(), 0);
        let mut logged = metadata_restore::LoggedMetadata::default();
        while let Some((file, LogChanges { entries, metadata })) = files.next_file().await? {
            logged.add(self.task, metadata);
            for entry in entries {
                // All entries count: one that is kept holds the memory of its whole file.
                bytes += entry.memory_bytes();
                if entry.version > reached.0 && entry.version <= to.0 {
                    changes.add(entry, &self.source);
                }
            }
            reached = reached.max(file.until.min(to));
            if bytes >= CHANGES_BYTES_MAX {
                self.apply(std::mem::take(&mut changes), reached).await?;
                bytes = 0;
            }
        }
        self.apply(changes, to).await?;
        logged.last_change(self.task, &self.archive).await
    }

    async fn apply(&self, changes: ChangeSet, until: Timestamp) -> Result<(), JobError> {
        let run = self.run;
        for span in &changes.deleted_spans() {
            // Key by key, because a late deletion of a span would not conflict with newer writes.
            let keys = scan::keys(&run.jobs, &self.target_span(span), run.jobs.now().await?);
            target::delete(run, keys).await.map_err(|error| match error {
                // A cache keeps the version of the scan only for seconds. The next attempt deletes the rest.
                JobError::Cluster(Failure::VersionTooOld { .. }) => {
                    Failure::TransactionTooOld.into()
                }
                error => error,
            })?;
        }
        self.write(changes.keys.into_values().collect()).await?;
        run.update(|progress| progress.replayed_until = until);
        Ok(())
    }
}
