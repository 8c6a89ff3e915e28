//! Changes of jobs, and the rules by which placement accepts them.

use crate::backup::job::{Job, JobState, Progress, Task};
use crate::claims::{ClaimKind, conflict};
use crate::lease::Lease;
use rangedb_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::fmt;

const ACTIVE_JOBS_MAX: usize = 8;
/// Older jobs that have ended are removed.
const ENDED_JOBS_MAX: usize = 20;

/// The key of a job's files, which placement keeps among its secrets while the job runs. Empty: there is none.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredEncryptionKey(pub Vec<u8>);

impl fmt::Debug for StoredEncryptionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StoredEncryptionKey(..)")
    }
}

/// A change of one job. Repeating a change has no further effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    Start {
        request: u64,
        task: Task,
        bytes_per_second: u64,
        key: StoredEncryptionKey,
    },
    Claim {
        id: u64,
        holder: u64,
        gateway: String,
    },
    /// Stores the progress and renews the lease. Any state but `Running` ends the job.
    Report {
        id: u64,
        holder: u64,
        sequence: u64,
        state: JobState,
        progress: Progress,
    },
    Cancel {
        id: u64,
    },
    /// Records a job that could not start. Feature level 6.
    RecordFailure {
        request: u64,
        task: Task,
        error: String,
    },
    /// Corrects the record of a job that is not active. Feature level 6.
    Amend {
        id: u64,
        state: JobState,
        progress: Progress,
    },
}

/// Why a change has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Rejection {
    #[error("there is no job {0}; `admin backup status` lists the jobs")]
    Unknown(u64),
    #[error("job {0} has ended, or another gateway executes it")]
    NotHolder(u64),
    #[error("job {0} writes the same keys; wait for it, or end it with `admin backup cancel {0}`")]
    Overlaps(u64),
    #[error("{ACTIVE_JOBS_MAX} jobs are unfinished; wait for one, or cancel one")]
    TooMany,
    #[error(
        "the moment is older than version {oldest}, the oldest that is kept (gc_retention, the history of its key space, admin reclaim); restore it from a backup"
    )]
    TooOld { oldest: Timestamp },
    #[error(
        "{limit} restores and rewinds lie within the histories of key spaces; wait until a history has passed one, or shorten it with `admin keyspaces set --history`"
    )]
    TooManyInHistories { limit: usize },
}

/// The job as it is to be stored, and the ids of the jobs to remove.
#[derive(Debug, PartialEq, Eq)]
pub struct Decision {
    pub job: Job,
    pub removed: Vec<u64>,
}

/// Decides a change at the oracle's time `now`. `jobs` are ordered by id; a new job gets `next_id`.
pub fn decide(
    jobs: &[Job],
    change: &Change,
    now: Timestamp,
    next_id: u64,
) -> Result<Decision, Rejection> {
    let find =
        |id: u64| jobs.iter().find(|job| job.id == id).cloned().ok_or(Rejection::Unknown(id));
    let new_job = |request, task| Job {
        id: next_id,
        request,
        task,
        bytes_per_second: 0,
        started: now,
        state: JobState::Running,
        lease: Lease::default(),
        progress: Progress::default(),
        opened: None,
    };
    let job = match change.clone() {
        Change::Start { request, task, bytes_per_second, .. } => {
            return start(jobs, Job { bytes_per_second, ..new_job(request, task) });
        }
        Change::RecordFailure { request, task, error } => {
            let progress = Progress { error, ..Progress::default() };
            return start(
                jobs,
                Job { state: JobState::Failed, progress, ..new_job(request, task) },
            );
        }
        Change::Amend { id, state, progress } => {
            let job = find(id)?;
            let amended = Job { state, progress, ..job.clone() };
            if job.is_active() || amended.is_active() { job } else { amended }
        }
        Change::Claim { id, holder, gateway } => {
            let mut job = find(id)?;
            job.lease.acquire(holder, &gateway, now);
            check_holder(job, holder)?
        }
        Change::Report { id, holder, sequence, state, progress } => {
            let mut job = check_holder(find(id)?, holder)?;
            if job.lease.renew(sequence, now) {
                (job.state, job.progress) = (state, progress);
                // A target that is half written stays closed until an administrator has looked at it.
                let is_half_written = state == JobState::Failed && job.progress.has_written;
                job.progress.closed &= state == JobState::Running || is_half_written;
            }
            job
        }
        Change::Cancel { id } => {
            let mut job = find(id)?;
            job.progress.closed = false;
            if job.is_running() {
                job.state = JobState::Cancelled;
            }
            job
        }
    };
    Ok(Decision { job, removed: Vec::new() })
}

fn check_holder(job: Job, holder: u64) -> Result<Job, Rejection> {
    let is_holder = job.is_running() && job.lease.holder == holder;
    if is_holder { Ok(job) } else { Err(Rejection::NotHolder(job.id)) }
}

fn start(jobs: &[Job], mut job: Job) -> Result<Decision, Rejection> {
    if let Some(known) = jobs.iter().find(|known| known.request == job.request) {
        return Ok(Decision { job: known.clone(), removed: Vec::new() });
    }
    let (active, ended): (Vec<_>, Vec<_>) = jobs.iter().partition(|job| job.is_active());
    if job.is_running() && active.len() >= ACTIVE_JOBS_MAX {
        return Err(Rejection::TooMany);
    }
    // The job with the last restorable moment stays, so that the status can name this moment.
    let newest = ended.iter().max_by_key(|job| job.restorable()).map(|job| job.id);
    let old = ended.iter().rev().skip(ENDED_JOBS_MAX).map(|job| job.id);
    let mut removed: Vec<u64> = old.filter(|id| Some(*id) != newest).collect();
    let claims: Vec<_> = jobs.iter().filter_map(Job::claim).collect();
    if let Some(other) = job.task.target().and_then(|it| conflict(&claims, ClaimKind::Job, it)) {
        return Err(Rejection::Overlaps(other.id));
    }
    for other in active {
        if let (Task::Schedule(new), Task::Schedule(old)) = (&job.task, &other.task) {
            removed.push(other.id);
            if new.location == old.location {
                let log = other.progress.log.filter(|_| new.log);
                job.progress = Progress { log, error: String::new(), ..other.progress.clone() };
            }
        }
    }
    if job.is_running() && matches!(job.task, Task::Backup { .. }) {
        job.progress.backing_up = job.started;
    }
    Ok(Decision { job, removed })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{Location, LogPosition, Schedule, overdue, warnings};
    use std::time::Duration;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::new(seconds * 1_000, 0)
    }

    fn apply(jobs: &mut Vec<Job>, seconds: u64, change: Change) -> Result<Job, Rejection> {
        let next_id = jobs.last().map_or(1, |job| job.id + 1);
        let Decision { job, removed } = decide(jobs, &change, at(seconds), next_id)?;
        jobs.retain(|it| it.id != job.id && !removed.contains(&it.id));
        jobs.push(job.clone());
        jobs.sort_by_key(|job| job.id);
        Ok(job)
    }

    fn begin(request: u64, task: Task) -> Change {
        Change::Start { request, task, bytes_per_second: 0, key: StoredEncryptionKey::default() }
    }

    fn rewind(request: u64, prefix: &str) -> Change {
        begin(request, Task::Rewind { prefix: prefix.into(), to: at(1) })
    }

    fn schedule(request: u64, url: &str) -> Change {
        let location = Location { url: url.to_owned(), cluster: String::new() };
        let full_interval = Duration::from_secs(1_000);
        let (log, keep, unencrypted) = (true, None, false);
        begin(request, Task::Schedule(Schedule { location, full_interval, log, keep, unencrypted }))
    }

    fn claim(holder: u64) -> Change {
        Change::Claim { id: 1, holder, gateway: String::new() }
    }

    fn report(holder: u64, sequence: u64, state: JobState, progress: Progress) -> Change {
        Change::Report { id: 1, holder, sequence, state, progress }
    }

    #[test]
    fn only_the_holder_of_the_lease_reports_and_only_in_order() {
        let jobs = &mut Vec::new();
        let files = |holder, sequence, restored_files| {
            let progress = Progress { restored_files, ..Progress::default() };
            report(holder, sequence, JobState::Running, progress)
        };
        apply(jobs, 10, rewind(7, "a")).unwrap();
        apply(jobs, 10, claim(1)).unwrap();
        apply(jobs, 14, files(1, 2, 20)).unwrap();
        assert_eq!(apply(jobs, 14, files(1, 1, 10)).unwrap().progress.restored_files, 20);
        assert_eq!(apply(jobs, 19, claim(2)), Err(Rejection::NotHolder(1)));
        assert_eq!(apply(jobs, 20, claim(2)).unwrap().progress.restored_files, 20);
        assert_eq!(apply(jobs, 20, files(1, 3, 30)), Err(Rejection::NotHolder(1)));
        apply(jobs, 21, Change::Cancel { id: 1 }).unwrap();
        assert_eq!(apply(jobs, 21, files(2, 1, 30)), Err(Rejection::NotHolder(1)));
        assert_eq!(apply(jobs, 99, claim(3)), Err(Rejection::NotHolder(1)));
    }

    #[test]
    fn a_half_written_target_stays_closed_until_its_job_is_cancelled() {
        let jobs = &mut Vec::new();
        apply(jobs, 10, rewind(7, "ab")).unwrap();
        assert_eq!(apply(jobs, 10, rewind(7, "ab")).unwrap().id, 1, "the same request");
        apply(jobs, 10, claim(1)).unwrap();
        let progress = Progress { closed: true, has_written: true, ..Progress::default() };
        let failed = apply(jobs, 11, report(1, 1, JobState::Failed, progress)).unwrap();
        assert_eq!((failed.closed_prefix(), failed.held_version()), (Some(&b"ab"[..]), None));
        assert_eq!(warnings(jobs, at(12)).len(), 1);
        for prefix in ["", "a", "abc"] {
            assert_eq!(apply(jobs, 12, rewind(8, prefix)), Err(Rejection::Overlaps(1)));
        }
        apply(jobs, 13, Change::Cancel { id: 1 }).unwrap();
        apply(jobs, 14, rewind(8, "a")).unwrap();
    }

    #[test]
    fn a_new_schedule_continues_the_log_only_at_the_same_location() {
        let jobs = &mut Vec::new();
        apply(jobs, 10, schedule(7, "/a")).unwrap();
        apply(jobs, 10, claim(1)).unwrap();
        let log = Some(LogPosition { start: at(10), files_until: at(12), until: at(20) });
        let progress = Progress { log, last_backup: at(11), ..Progress::default() };
        apply(jobs, 21, report(1, 1, JobState::Running, progress)).unwrap();
        assert_eq!(overdue(jobs, at(30)), Duration::ZERO);
        assert_eq!(overdue(jobs, at(45)), Duration::from_secs(15));
        let same = apply(jobs, 22, schedule(8, "/a")).unwrap();
        assert_eq!((same.restorable(), same.held_version()), (at(20), Some(at(20))));
        assert_eq!(apply(jobs, 23, schedule(9, "/b")).unwrap().progress, Progress::default());
        assert_eq!(jobs.len(), 1);
    }

    #[test]
    fn the_number_of_jobs_is_limited() {
        let jobs = &mut Vec::new();
        for request in 0..100 {
            let id = apply(jobs, 10, rewind(request, "")).unwrap().id;
            apply(jobs, 10, Change::Cancel { id }).unwrap();
        }
        assert_eq!(jobs.len(), ENDED_JOBS_MAX + 1);
        let started = (100..200).map(|number| apply(jobs, 10, rewind(number, &number.to_string())));
        assert_eq!(started.flatten().count(), ACTIVE_JOBS_MAX);
    }
}
