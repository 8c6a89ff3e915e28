//! Whether backups are as recent as the schedule promises.

use crate::backup::job::{Job, JobState, Task};
use rangedb_types::Timestamp;
use std::time::Duration;

/// How far the change log may be behind.
const LOG_AGE_MAX: Duration = Duration::from_secs(10);
/// A shorter delay is no reason for a warning: it occurs whenever another gateway takes the schedule over.
const OVERDUE_TOLERATED: Duration = Duration::from_secs(10);

/// The newest moment that these jobs have made restorable.
pub fn last_restorable(jobs: &[Job]) -> Option<Timestamp> {
    jobs.iter().map(Job::restorable).max().filter(|version| !version.is_zero())
}

/// How much older the change log or the last full backup is than the schedule allows; zero without a schedule.
pub fn overdue(jobs: &[Job], now: Timestamp) -> Duration {
    let of_job = |job: &Job| {
        let Task::Schedule(schedule) = &job.task else { return Duration::ZERO };
        let age =
            |version: Timestamp| now.since(if version.is_zero() { job.started } else { version });
        let progress = &job.progress;
        // A backup may take half of the interval, unless it is the first one and fails.
        let first_fails = progress.last_backup.is_zero() && !progress.error.is_empty();
        let allowed = if first_fails { LOG_AGE_MAX } else { schedule.full_interval * 3 / 2 };
        let full = age(progress.last_backup).saturating_sub(allowed);
        // A log that had to begin again is of no use before the next backup.
        let logged = match progress.log {
            Some(log) if progress.last_backup.is_zero() => log.until,
            _ => job.restorable(),
        };
        if schedule.log { full.max(age(logged).saturating_sub(LOG_AGE_MAX)) } else { full }
    };
    jobs.iter().filter(|job| job.is_running()).map(of_job).max().unwrap_or_default()
}

/// What needs an administrator, as sentences.
pub fn warnings(jobs: &[Job], now: Timestamp) -> Vec<String> {
    let mut warnings = Vec::new();
    let overdue = overdue(jobs, now);
    if overdue > OVERDUE_TOLERATED {
        let seconds = overdue.as_secs();
        warnings.push(format!("backups are {seconds} s behind their schedule"));
    }
    for job in jobs {
        let (id, kind, error) = (job.id, job.task.kind(), &job.progress.error);
        let findings = job.progress.findings().filter(|_| job.is_running());
        warnings.extend(findings.map(|finding| format!("job {id} ({kind}): {finding}")));
        if job.is_running() && !error.is_empty() {
            warnings.push(format!("job {id} ({kind}) is trying again after an error: {error}"));
        } else if is_last_failure(job, jobs) {
            warnings.push(format!("job {id} ({kind}) has failed: {error}"));
        } else if let Some(prefix) = job.closed_prefix().filter(|_| !job.is_running()) {
            warnings.push(format!(
                "job {id} ({kind}) has failed and left the keys with the prefix `{}` incomplete and closed; \
                 `admin backup cancel {id}` opens them",
                prefix.escape_ascii()
            ));
        }
    }
    warnings
}

/// True for a backup or a verification that has failed, until a later one at the same location has succeeded or it is
/// cancelled.
fn is_last_failure(job: &Job, jobs: &[Job]) -> bool {
    let is_same = |other: &Job| {
        other.task.kind() == job.task.kind() && other.task.location() == job.task.location()
    };
    let is_repeated =
        jobs.iter().any(|it| it.id > job.id && it.state == JobState::Succeeded && is_same(it));
    job.state == JobState::Failed && job.task.target().is_none() && !is_repeated
}
