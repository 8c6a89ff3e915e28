//! What a schedule deletes: old backups after each new one, and what it can spare when its location is full.
//!
//! Invariants: nothing is deleted that a job of this cluster uses; a complete backup is deleted only if it is a scheduled
//! one that `--keep` does not need, and only after a new one was written or the remaining ones were verified.

use super::run::{Activity, Run};
use crate::runner::JobError;
use rangedb_backup::{Archive, BackupWriter, Catalog, Error, Verifier};
use rangedb_jobs::backup::{Job, JobState, Schedule, Task};
use rangedb_types::Timestamp;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// An attempt in a full location may read all keys and all backups in vain, so a pause of this many times its length follows.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(600);

pub(super) fn before(version: Timestamp, time: Duration) -> Timestamp {
    let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Timestamp::new(version.physical_ms().saturating_sub(millis), 0)
}

/// Deletes what `--keep` does not need after the backup of version `now`.
pub(super) async fn delete_obsolete(
    run: &Run,
    schedule: &Schedule,
    now: Timestamp,
) -> Result<(), JobError> {
    let Some(keep) = schedule.keep else { return Ok(()) };
    let archive = run.archive(&schedule.location).await?;
    let catalog = Catalog::read(&archive).await?;
    delete_unused(run, &archive, catalog, before(now, keep)).await
}

/// Handles the error `full` of an attempt that began at `began`. If no space can be made, it shows why, and pauses.
pub(super) async fn make_space(run: &Run, schedule: &Schedule, full: &JobError, began: Instant) {
    run.show_error(Activity::Main, full);
    let freed = async {
        let archive = run.archive(&schedule.location).await?;
        delete_attempts(run, &archive).await?;
        verify_and_delete_obsolete(run, schedule, &archive).await
    };
    if let Err(why) = freed.await {
        let pause = PAUSE_MAX.min(began.elapsed() * PAUSE_FACTOR);
        let error = JobError::Refused(format!("{full}; old backups stay: {why}"));
        run.pause_after(Activity::Main, &error).await;
        sleep(pause).await;
    }
}

/// Abandons the present attempt, which releases its hold and leaves its space to the change log. Then deletes all abandoned ones.
async fn delete_attempts(run: &Run, archive: &Archive) -> Result<(), JobError> {
    if BackupWriter::lacks_data(archive, run.progress().backing_up).await? {
        run.update(|progress| progress.backing_up = Timestamp::ZERO);
    }
    run.report(JobState::Running).await?;
    // In this order: placement stores the version of a backup before its first file is written, and a writer confirms
    // its job between the last two files, for which `discard` looks.
    let versions = archive.begun_backups().await?;
    let jobs = run.jobs.all().await?;
    for version in versions {
        // What `create` has left is for its administrator to delete.
        let is_owner = |job: &Job| {
            job.progress.backing_up == version
                && (job.is_running() || matches!(job.task, Task::Backup { .. }))
        };
        if !jobs.iter().any(is_owner) && BackupWriter::discard(archive, version).await? {
            tracing::info!(%version, "deleted an abandoned backup");
        }
    }
    Ok(())
}

/// Fails with the reason if there is nothing to delete.
async fn verify_and_delete_obsolete(
    run: &Run,
    schedule: &Schedule,
    archive: &Archive,
) -> Result<(), JobError> {
    let refused = |why: &str| JobError::Refused(why.to_owned());
    let keep = schedule.keep.ok_or_else(|| refused("the schedule has no --keep"))?;
    let catalog = Catalog::read(archive).await?;
    let oldest = before(run.jobs.now().await?, keep);
    let obsolete = catalog.obsolete(oldest);
    let jobs = run.jobs.using(archive).await?;
    if obsolete.is_empty() {
        return Err(refused("--keep needs them, or they were made by hand"));
    }
    if obsolete.iter().all(|version| is_used(&jobs, *version)) {
        return Err(refused("a job uses them"));
    }
    let mut remaining = catalog.clone();
    remaining.backups.retain(|version, manifest| {
        !obsolete.contains(version) && !matches!(manifest, Err(Error::Incomplete { .. }))
    });
    let mut verifier = Verifier::new(archive, &|_| {});
    verifier.check_all(&remaining).await?;
    verifier.finish()?;
    // The verification may have taken hours, in which an administrator may have deleted backups.
    let present = Catalog::read(archive).await?;
    if present.usable() != catalog.usable() {
        return Err(refused("the backups changed while they were verified"));
    }
    delete_unused(run, archive, present, oldest).await
}

/// Deletes what no moment from `oldest` on needs. Leaves the backups that a job uses to the next call.
async fn delete_unused(
    run: &Run,
    archive: &Archive,
    mut catalog: Catalog,
    oldest: Timestamp,
) -> Result<(), JobError> {
    let obsolete = catalog.obsolete(oldest);
    for &version in &obsolete {
        // Fails if the schedule was replaced, possibly by one that keeps more.
        run.report(JobState::Running).await?;
        if !is_used(&run.jobs.using(archive).await?, version) {
            catalog.delete(version).await?;
            tracing::info!(%version, "deleted an old backup");
        }
    }
    // Backups that were made by hand stay, and must not keep the change log since then.
    let are_deleted = !obsolete.is_empty() && catalog.obsolete(oldest).is_empty();
    if let Some(first) = catalog.first_needed(oldest).filter(|_| are_deleted) {
        catalog.trim_logs(first).await?;
    }
    Ok(())
}

/// A job that writes full backups uses only its own. Any other job may read all.
fn is_used(jobs: &[Job], version: Timestamp) -> bool {
    jobs.iter().any(|job| match job.task {
        Task::Schedule(_) | Task::Backup { parent: Timestamp::ZERO, .. } => {
            [job.progress.backing_up, job.progress.last_backup].contains(&version)
        }
        _ => true,
    })
}
