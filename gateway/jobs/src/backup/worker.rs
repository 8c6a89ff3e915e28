//! Claims and executes the backup jobs that no gateway holds.

use super::metadata_log::MetadataLog;
use super::registry::Jobs;
use super::run::{Activity, Run};
use super::{create, destination, restore, rewind, schedule};
use crate::runner::{JobError, Leased, Runner, while_leased};
use futures::FutureExt as _;
use rangedb_backup::{Entry, Verifier};
use rangedb_gateway_core::admission::Priority;
use rangedb_host::boxed;
use rangedb_jobs::backup::{Job, JobState, Location, Task};
use rangedb_jobs::lease::{LEASE, Lease};
use std::collections::HashMap;
use std::time::Duration;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// The time in which another gateway claims a job whose lease has expired.
const CLAIM_TIME: Duration = Duration::from_secs(3);

impl Leased for Job {
    type Key = u64;

    fn key(&self) -> Self::Key {
        self.id
    }

    fn running_lease(&self) -> Option<&Lease> {
        self.is_running().then_some(&self.lease)
    }
}

pub(crate) async fn execute_jobs(jobs: Jobs, address: String, tasks: TaskTracker) {
    let (mut runner, mut followers) = (Runner::new(tasks.clone()), HashMap::new());
    let mut answers = HashMap::new();
    jobs.follow_listings(|listed| {
        answers.retain(|file: &String, _| listed.folder_probes.iter().any(|it| it.file == *file));
        for probe in listed.folder_probes {
            answers.entry(probe.file.clone()).or_insert_with(|| {
                let answer = destination::answer_probe(jobs.clone(), probe, address.clone());
                AbortOnDropHandle::new(tasks.spawn(boxed(answer)))
            });
        }
        let mut all = listed.jobs;
        all.retain(Job::is_running);
        // By location, because a schedule that replaces another one continues its log.
        followers.retain(|url: &String, _| all.iter().any(|job| log_url(job) == Some(url)));
        for (job, url) in all.iter().filter_map(|job| Some((job, log_url(job)?))) {
            let stored = schedule::logged_until(&job.progress);
            let (metadata, _) = followers.entry(url.clone()).or_insert_with(|| {
                let metadata = MetadataLog::default();
                metadata.prepare(stored, listed.encrypted_job_ids.contains(&job.id));
                let task = tasks.spawn(boxed(metadata.clone().follow(jobs.clone())));
                (metadata, AbortOnDropHandle::new(task))
            });
            metadata.release(stored);
        }
        runner.update(&all, jobs.dispatcher.timestamps.latest_seen(), |job| {
            let follower = log_url(job).and_then(|url| followers.get(url));
            let metadata = follower.map(|it| it.0.clone()).unwrap_or_default();
            let work = claim_and_execute(jobs.clone(), job.id, address.clone(), metadata);
            Priority::Batch.scope(work).boxed()
        });
    })
    .await;
}

/// Where a job writes a change log.
const fn log_url(job: &Job) -> Option<&String> {
    match &job.task {
        Task::Schedule(schedule) if schedule.log => Some(&schedule.location.url),
        _ => None,
    }
}

async fn claim_and_execute(jobs: Jobs, id: u64, address: String, metadata: MetadataLog) {
    let run = match Run::claim(jobs, id, address).await {
        Ok(run) => run,
        Err(error) => return tracing::debug!(job = id, %error, "did not get a backup job"),
    };
    tracing::info!(job = id, kind = run.job.task.kind(), "executing a backup job");
    let Some(result) = while_leased(execute(&run, &metadata), || run.renew()).await else {
        tracing::info!(job = id, "no longer executing a backup job");
        if run.has_lost_store() {
            // This gateway does not claim the job again while this task runs.
            tokio::time::sleep(LEASE + CLAIM_TIME).await;
        }
        return;
    };
    run.set_error(Activity::Main, result.as_ref().err());
    let state = match result {
        Ok(message) => {
            tracing::info!(job = id, "a backup job has succeeded");
            run.update(|progress| progress.message = message);
            JobState::Succeeded
        }
        Err(error) => {
            tracing::warn!(job = id, %error, "a backup job has failed");
            JobState::Failed
        }
    };
    if let Err(error) = run.report(state).await {
        // The lease expires, and the next claim repeats the last step.
        tracing::info!(job = id, %error, "could not store the end of a backup job");
    }
}

/// Executes a job from its progress on, until it has succeeded or cannot succeed. Returns its result as text.
async fn execute(run: &Run, metadata: &MetadataLog) -> Result<String, JobError> {
    loop {
        let attempt = match &run.job.task {
            Task::Backup { location, parent } => {
                create::back_up(run, location, run.job.started, *parent).boxed()
            }
            Task::Schedule(task) => schedule::follow(run, task, metadata).boxed(),
            Task::Verify { location } => verify(run, location).boxed(),
            Task::Restore(task) => restore::restore(run, task).boxed(),
            Task::Rewind { prefix, to } => rewind::rewind(run, prefix, *to).boxed(),
        };
        match attempt.await {
            Err(error) if error.is_retryable() => run.pause_after(Activity::Main, &error).await,
            result => return result,
        }
    }
}

async fn verify(run: &Run, location: &Location) -> Result<String, JobError> {
    let archive = run.archive(location).await?;
    let catalog = run.jobs.catalog(&archive).await?;
    run.set_error(Activity::Main, None);
    run.begin_phase(
        "checking files",
        catalog.backups.values().flatten().map(|it| it.size_bytes).sum(),
    );
    let count = |entries: &[Entry]| run.add_done(entries.iter().map(Entry::size_bytes).sum());
    let mut verifier = Verifier::new(&archive, &count);
    verifier.check_all(&catalog).await?;
    verifier.finish()?;
    let (_, newest) = catalog.choose(None)?;
    let (backups, logs) = (catalog.backups.len(), catalog.logs.len());
    Ok(format!(
        "all files are intact (backups: {backups}, change logs: {logs}); the newest moment is version {newest}"
    ))
}
