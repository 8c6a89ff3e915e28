//! Executes the schedule: regular full backups, the change log, and the merging of its files.
//!
//! Invariants: no error ends the schedule; a file is written before the checkpoint that covers it, and the checkpoint
//! before placement learns of it. Placement may know of a longer time without changes than the checkpoint does.

use super::create::back_up;
use super::destination::review;
use super::etcd_stores::{Numberings, ahead_of_log};
use super::log_history::has_lost_changes;
use super::metadata_log::MetadataLog;
use super::retention::{before, delete_obsolete, make_space};
use super::rewrites::LoggedRewrites;
use super::run::{Activity, Run};
use crate::runner::{ErrorStreak, JobError, Retries};
use parking_lot::Mutex;
use rangedb_backup::{
    Archive, Catalog, ChangeLog, Checkpoint, Entry, EntryKind, FILE_BYTES, LogChanges, LogFile,
    LogMerger, MergeReport,
};
use rangedb_gateway_core::admission::Priority;
use rangedb_gateway_core::dispatch::ReadPolicy;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::watch::{HistoryFilter, HistoryReader};
use rangedb_jobs::backup::{JobState, LogPosition, Progress, Schedule};
use rangedb_proto::internal::v1::NodeChange;
use rangedb_proto::internal::v1::node_change::Kind;
use rangedb_service::calls::{CallMemory, CallReservation};
use rangedb_types::{FeatureLevel, Span, Timestamp};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// How often the change log is written.
const LOG_INTERVAL: Duration = Duration::from_secs(2);
/// How often the checkpoint in an object store is written while nothing changes. A bucket may keep every version of it.
const IDLE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(600);
/// The log stays this far behind: every replica has closed such a version, so idle ranges stay quiescent.
const LOG_DELAY: Duration = Duration::from_secs(3);
/// Size of the changes that all ranges together return at a time.
const HISTORY_PAGE_BYTES: u64 = 16 << 20;
/// How often the schedule checks whether a backup is due.
const DUE_INTERVAL: Duration = Duration::from_millis(250);
/// How often new files of the log are merged. The present hour then has up to 180 merged files.
const MERGE_INTERVAL: Duration = Duration::from_secs(20);
/// Merging may fail for this long without a warning: the log itself reports an outage of the store.
const MERGE_ERRORS_TOLERATED: Duration = Duration::from_secs(600);

/// Never returns.
pub(super) async fn follow(
    run: &Run,
    schedule: &Schedule,
    metadata: &MetadataLog,
) -> Result<String, JobError> {
    // The error of a log that has no space. Only the loop of backups deletes any, between its attempts.
    let full_log = Mutex::new(None);
    let backups = async {
        loop {
            let began = Instant::now();
            let result = back_up_if_due(run, schedule).await;
            let log_error = full_log.lock().take();
            match (result, log_error) {
                (Err(full), _) if full.is_location_full() => {
                    make_space(run, schedule, &full, began).await;
                }
                (Err(error), _) => run.pause_after(Activity::Main, &error).await,
                (Ok(()), Some(full)) => {
                    make_space(run, schedule, &full, Instant::now()).await;
                    run.set_error(Activity::Main, None);
                }
                (Ok(()), None) => sleep(DUE_INTERVAL).await,
            }
        }
    };
    metadata.prepare(logged_until(&run.progress()), run.is_encrypted());
    // Not batch work: under overload the log would fall behind without end.
    let log = Priority::Normal.scope(async {
        loop {
            let Err(error) = write_log(run, schedule, metadata).await;
            if matches!(error, JobError::Cluster(Failure::VersionTooOld { .. })) {
                abandon_log(run, &error);
            }
            if let JobError::Archive(full) = &error
                && error.is_location_full()
            {
                *full_log.lock() = Some(JobError::Archive(full.clone()));
            }
            run.pause_after(Activity::ChangeLog, &error).await;
            *full_log.lock() = None;
        }
    });
    tokio::select! {
        never = backups => never,
        never = review(run, schedule) => match never {},
        never = log, if schedule.log => never,
        never = merge_log(run, schedule), if schedule.log => match never {},
        never = metadata.report_errors(run), if schedule.log => match never {},
    }
}

/// Zero without a change log.
pub(super) fn logged_until(progress: &Progress) -> Timestamp {
    progress.log.map(|log| log.until).unwrap_or_default()
}

/// The next attempt begins a new change log.
fn abandon_log(run: &Run, error: &JobError) {
    // A log without a backup, as the one that begins during a recovery, has no restorable moment to lose.
    let Progress { log, last_backup, .. } = run.progress();
    if log.is_some_and(|log| log.start <= last_backup) {
        tracing::error!(%error, "the change log has a gap; it begins again with a full backup");
    }
    run.update(|progress| progress.log = None);
}

/// A change log begins first, and is of use only from a backup on that is newer than its start.
fn is_due(schedule: &Schedule, progress: &Progress, now: Timestamp) -> bool {
    match progress.log {
        None if schedule.log => false,
        Some(log) if log.start > progress.last_backup => true,
        _ => progress.last_backup <= before(now, schedule.full_interval),
    }
}

async fn back_up_if_due(run: &Run, schedule: &Schedule) -> Result<(), JobError> {
    let progress = run.progress();
    let mut version = progress.backing_up;
    if version.is_zero() {
        if !is_due(schedule, &progress, run.jobs.dispatcher.timestamps.latest_seen()) {
            if !schedule.log {
                run.set_error(Activity::Main, None);
            }
            return Ok(());
        }
        // A backup would have a part of the keys, and `--keep` would delete whole ones for it.
        if run.jobs.all().await?.iter().any(|job| job.is_running() && job.replaces_all_keys()) {
            return Ok(());
        }
        version = run.jobs.now().await?;
        run.update(|progress| progress.backing_up = version);
    }
    // This takes the hold.
    run.report(JobState::Running).await?;
    match back_up(run, &schedule.location, version, Timestamp::ZERO).await {
        Ok(message) => run.begin_phase(&message, 0),
        Err(error) if error.is_retryable() => return Err(error),
        Err(error) => {
            // The next attempt begins with a new version. What this one has written stays visible as incomplete.
            run.update(|progress| progress.backing_up = Timestamp::ZERO);
            return Err(error);
        }
    }
    run.set_error(Activity::Main, None);
    if let Err(error) = delete_obsolete(run, schedule, version).await {
        tracing::warn!(%error, "old backups were not deleted; the next backup tries again");
    }
    Ok(())
}

/// Runs beside the writer of the log, and never delays it. Its errors are not those of the job, because they lose nothing.
async fn merge_log(run: &Run, schedule: &Schedule) -> Infallible {
    // Not from the start of the log, which may be years ago: every new holder of the job repeats this.
    let mut merger = LogMerger::after(run.progress().last_backup);
    let mut errors = ErrorStreak::begin();
    loop {
        sleep(MERGE_INTERVAL).await;
        let merged = async {
            let is_new = |log: &LogPosition| log.files_until > merger.reached;
            let Some(position) = run.progress().log.filter(is_new) else {
                return Ok(MergeReport::default());
            };
            let log = ChangeLog::new(&run.archive(&schedule.location).await?, position.start);
            Ok::<_, JobError>(merger.advance(&log, position.files_until).await?)
        };
        match merged.await {
            Ok(MergeReport { deleted_files, problem }) => {
                errors = ErrorStreak::begin();
                if deleted_files > 0 {
                    tracing::debug!(deleted_files, "merged files of the change log");
                }
                if let Some(error) = problem {
                    tracing::warn!(%error, "a file of the change log cannot be merged");
                }
            }
            Err(error) => {
                if errors.take_warning(MERGE_ERRORS_TOLERATED) {
                    tracing::warn!(%error, "the change log is not merged, so restores take longer");
                }
            }
        }
    }
}

/// Continues the change log, or begins one.
async fn write_log(
    run: &Run,
    schedule: &Schedule,
    metadata: &MetadataLog,
) -> Result<Infallible, JobError> {
    let archive = run.archive(&schedule.location).await?;
    metadata.known_until().await;
    let now = run.jobs.now().await?;
    let mut position =
        run.progress().log.unwrap_or(LogPosition { start: now, files_until: now, until: now });
    run.update(|progress| progress.log = Some(position));
    // Before the first file, so that only the holder of the lease can begin a log.
    run.report(JobState::Running).await?;
    let log = ChangeLog::new(&archive, position.start);
    if has_lost_changes(&run.jobs, &log, position.until).await? {
        let why = "the cluster has gone back in time, and lacks writes that its change log has";
        let error = JobError::Refused(why.to_owned());
        abandon_log(run, &error);
        return Err(error);
    }
    if position.until == position.start {
        log.set_checkpoint(checkpoint(position, None, metadata)).await?;
    }
    let dispatcher = Arc::clone(&run.jobs.dispatcher);
    let mut history =
        HistoryReader::new(dispatcher, Span::all(), position.until, HISTORY_PAGE_BYTES, true);
    let (mut stores, mut is_first_file) = (Numberings::default(), true);
    let (mut rewrites, mut unlogged) = (LoggedRewrites::read(&log).await?, Vec::new());
    loop {
        let next_round = Instant::now() + LOG_INTERVAL;
        let until = before(run.jobs.now().await?, LOG_DELAY).min(metadata.known_until().await);
        while position.until < until {
            let ahead = metadata.changes(position.until, Timestamp::MAX);
            stores.add(&run.jobs, ahead_of_log(&run.jobs, ahead).await?, position.until).await?;
            let memory = &run.jobs.dispatcher.memory;
            let _reserved = read_changes(&mut history, &mut unlogged, until, memory).await?;
            let complete = unlogged.partition_point(|it| it.version <= history.reached().0);
            let mut entries: Vec<_> = unlogged.drain(..complete).collect();
            entries.iter_mut().for_each(|change| stores.follow(change));
            let mut changes = metadata.changes(position.until, history.reached());
            if std::mem::take(&mut is_first_file) {
                changes.splice(..0, metadata.last_change_within(position));
            }
            metadata.check_kept_after(position.until)?;
            let logged = std::mem::replace(&mut position.until, history.reached());
            let stored = check_log(run, &archive, &log, position).await?;
            rewrites.update(&run.jobs, &log, logged).await?;
            if !entries.is_empty() || !changes.is_empty() {
                let file = LogFile { after: position.files_until, until: position.until };
                log.append(file, LogChanges { entries, metadata: changes }).await?;
                position.files_until = position.until;
            }
            let new = checkpoint(position, stored, metadata);
            if needs_checkpoint(run, &archive, &rewrites, stored, new).await? {
                log.set_checkpoint(new).await?;
            }
            run.update(|progress| progress.log = Some(position));
            run.set_error(Activity::ChangeLog, None);
        }
        if let Err(error) = history.find_log_cursors().await {
            tracing::debug!(%error, "a range is scanned again for the change log");
        }
        sleep_until(next_round).await;
    }
}

/// Checks that the location still has the log, and returns its checkpoint. If only that is lost, the next one replaces it.
async fn check_log(
    run: &Run,
    archive: &Archive,
    log: &ChangeLog,
    position: LogPosition,
) -> Result<Option<Checkpoint>, JobError> {
    let lost = match log.checkpoint().await {
        Err(error) if !error.is_retryable() => error,
        read => return Ok(Some(read?)),
    };
    // Fails if the whole location is gone, for example because a folder is not mounted.
    archive.check().await?;
    let backup = run.progress().last_backup;
    let intact = async {
        if backup >= position.start {
            Catalog::read(archive).await?.chain(backup)?;
        }
        log.files(backup.max(position.start), position.files_until).await
    };
    if let Err(error) = intact.await.map_err(JobError::from) {
        if !error.is_retryable() {
            abandon_log(run, &error);
        }
        return Err(error);
    }
    tracing::warn!(error = %lost, "the checkpoint of the change log is lost; it is written again");
    Ok(None)
}

fn checkpoint(
    position: LogPosition,
    stored: Option<Checkpoint>,
    metadata: &MetadataLog,
) -> Checkpoint {
    let stored = stored.map(|it| it.metadata_after).filter(|after| *after > 0);
    let own = metadata.recorded_after().map(|after| after.max(position.start).0);
    let metadata_after = stored.or(own).unwrap_or_default();
    Checkpoint { files_until: position.files_until.0, until: position.until.0, metadata_after }
}

/// False if the stored checkpoint of an idle log may stay.
async fn needs_checkpoint(
    run: &Run,
    archive: &Archive,
    rewrites: &LoggedRewrites,
    stored: Option<Checkpoint>,
    new: Checkpoint,
) -> Result<bool, JobError> {
    // Gateways of 0.4.0 restore only up to the stored checkpoint.
    let saves_writes = !archive.is_folder() && run.jobs.is_active(FeatureLevel::SIXTH);
    let Some(stored) = stored.filter(|it| saves_writes && may_stay(*it, new, &rewrites.ends()))
    else {
        return Ok(true);
    };
    let mut backups = Vec::new();
    for job in run.jobs.all().await? {
        backups.extend([job.progress.backing_up.0, job.progress.last_backup.0]);
    }
    Ok(!may_stay(stored, new, &backups))
}

/// True if `new` adds only a short time without changes to the stored checkpoint.
///
/// Another cluster knows only the stored one, so that must pass the `milestones`: the end of a rewrite, before which a
/// restore is refused, and every backup that has begun. If that stays incomplete or is damaged, an earlier backup replaces
/// it only with a log that leads past it.
fn may_stay(stored: Checkpoint, new: Checkpoint, milestones: &[u64]) -> bool {
    Checkpoint { until: new.until, ..stored } == new
        && Timestamp(new.until).since(Timestamp(stored.until)) < IDLE_CHECKPOINT_INTERVAL
        && !milestones.iter().any(|version| stored.until < *version && *version <= new.until)
}

/// Adds changes to `entries` up to `until`, or until they fill a file and have a whole version. Returns their memory.
async fn read_changes(
    history: &mut HistoryReader,
    entries: &mut Vec<Entry>,
    until: Timestamp,
    memory: &CallMemory,
) -> Result<CallReservation, JobError> {
    let spans = &[Span::all()];
    let filter = HistoryFilter { spans, previous_values: false, policy: ReadPolicy::StaleRead };
    let mut bytes: u64 = entries.iter().map(Entry::memory_bytes).sum();
    let (mut reserved, mut retries) = (CallReservation::default(), Retries::new());
    // A failed read may advance the reader without returning the changes up to there.
    let mut reached = history.reached();
    while reached < until && (bytes < FILE_BYTES || entries[0].version > reached.0) {
        match history.advance(until, filter).await {
            Ok(page) => {
                let changes = page.changes.into_iter().map(entry);
                entries.extend(changes.inspect(|entry| bytes += entry.memory_bytes()));
                reserved.merge(page.memory);
                // A file has whole versions, and the log must go on even if one of them exceeds the budget.
                reserved.shrink_to(memory.large_bytes_max() / 2);
                (reached, retries) = (history.reached(), Retries::new());
            }
            Err(failure) => retries.pause_after(failure.into()).await?,
        }
    }
    Ok(reserved)
}

fn entry(change: NodeChange) -> Entry {
    let (kind, value) = match change.kind() {
        Kind::Put => (EntryKind::Put, change.value),
        Kind::Delete | Kind::Expire => (EntryKind::Delete, change.value),
        Kind::DeleteRange => (EntryKind::DeleteRange, change.end),
    };
    let NodeChange { key, version, expiry_version, .. } = change;
    Entry { kind: kind.into(), key, value, version, expiry_version }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_checkpoint_stays_until_it_is_old_or_hides_something() {
        let at = |seconds: u64| Timestamp::new(seconds * 1_000, 0).0;
        let stored = Checkpoint { files_until: at(5), until: at(10), metadata_after: at(1) };
        let idle = Checkpoint { until: at(609), ..stored };
        assert!(may_stay(stored, idle, &[at(10), at(700), u64::MAX]));
        assert!(!may_stay(stored, idle, &[at(11)]));
        assert!(!may_stay(stored, Checkpoint { until: at(610), ..stored }, &[]));
        assert!(!may_stay(stored, Checkpoint { files_until: idle.until, ..idle }, &[]));
        assert!(!may_stay(Checkpoint { metadata_after: 0, ..stored }, idle, &[]));
    }
}
