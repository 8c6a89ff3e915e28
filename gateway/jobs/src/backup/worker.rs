//! Follows the jobs in placement: applies their closed prefixes, and executes those that no gateway holds.

use super::metadata_log::MetadataLog;
use super::registry::{Jobs, Listed};
use super::run::{Activity, Run};
use super::{create, restore, rewind, schedule};
use crate::runner::error::JobError;
use futures::FutureExt as _;
use rangedb_backup::{Entry, Verifier};
use rangedb_gateway::auth::Auth;
use rangedb_gateway_core::admission::Priority;
use rangedb_gateway_core::backoff::Backoff;
use rangedb_jobs::backup::{Job, JobState, LEASE, Location, Task};
use rangedb_jobs::links::{Link, LinkState};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::Code;

const RETRY_PAUSE_FIRST: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The time in which another gateway claims a job whose lease has expired.
const CLAIM_TIME: Duration = Duration::from_secs(3);

/// Runs until cancelled. Other gateways then continue the jobs of this one, whose `address` administrators see.
/// `links` gets the links from other clusters that placement reports with the jobs.
pub async fn execute_jobs(
    jobs: Jobs,
    auth: Arc<Auth>,
    address: String,
    links: watch::Sender<Vec<Link>>,
    tasks: TaskTracker,
    cancel: CancellationToken,
) {
    let mut running: HashMap<u64, AbortOnDropHandle<()>> = HashMap::new();
    let (mut revision, mut followers) = (0, HashMap::new());
    while let Some(listed) = cancel.run_until_cancelled(next_list(&jobs, &auth, revision)).await {
        let mut all = listed.jobs;
        revision = listed.revision;
        auth.closed.replace_copies(&listed.links);
        auth.closed.replace(closed_prefixes(&all, &listed.links), listed.stores);
        links.send_replace(listed.links);
        all.retain(Job::is_running);
        running.retain(|id, task| !task.is_finished() && all.iter().any(|job| job.id == *id));
        // By location, because a schedule that replaces another one continues its log.
        followers.retain(|url: &String, _| all.iter().any(|job| log_url(job) == Some(url)));
        for (job, url) in all.iter().filter_map(|job| Some((job, log_url(job)?))) {
            let stored = schedule::logged_until(&job.progress);
            let (metadata, _) = followers.entry(url.clone()).or_insert_with(|| {
                let metadata = MetadataLog::default();
                metadata.prepare(stored, listed.encrypted_job_ids.contains(&job.id));
                let task = tasks.spawn(metadata.clone().follow(jobs.clone()));
                (metadata, AbortOnDropHandle::new(task))
            });
            metadata.release(stored);
        }
        let now = jobs.dispatcher.timestamps.latest_seen();
        for job in all.iter().filter(|job| job.lease.expires <= now) {
            running.entry(job.id).or_insert_with(|| {
                let follower = log_url(job).and_then(|url| followers.get(url));
                let metadata = follower.map(|it| it.0.clone()).unwrap_or_default();
                let work = claim_and_execute(jobs.clone(), job.id, address.clone(), metadata);
                AbortOnDropHandle::new(tasks.spawn(Priority::Batch.scope(work)))
            });
        }
    }
}

/// Where a job writes a change log.
const fn log_url(job: &Job) -> Option<&String> {
    match &job.task {
        Task::Schedule(schedule) if schedule.log => Some(&schedule.location.url),
        _ => None,
    }
}

/// The closed prefixes, each with the text for callers.
fn closed_prefixes<'a>(
    jobs: &'a [Job],
    links: &'a [Link],
) -> impl Iterator<Item = (String, &'a [u8])> {
    let of_jobs = jobs.iter().filter_map(|job| {
        let (id, prefix) = (job.id, job.closed_prefix()?);
        let why = format!("job {id} restores or rewinds them; `admin backup status`");
        Some((why, prefix))
    });
    let of_links = links.iter().filter_map(|link| {
        let (name, prefix) = (&link.name, link.closed_prefix()?);
        let what = if link.state == LinkState::Copying { "copies" } else { "needs a resync of" };
        let why = format!("the link `{name}` {what} them; `admin replication status`");
        Some((why, prefix))
    });
    let text = |why: String| format!("these keys are closed while {why} shows its progress");
    of_jobs.chain(of_links).map(move |(why, prefix)| (text(why), prefix))
}

/// Asks placement until it answers.
async fn next_list(jobs: &Jobs, auth: &Auth, revision: u64) -> Listed {
    let mut backoff = Backoff::new(RETRY_PAUSE_FIRST, RETRY_PAUSE_MAX);
    loop {
        match jobs.all_after(revision).await {
            Ok(listed) => return listed,
            // A placement without this service has no jobs and no stores. After a list, such an answer is that of
            // another server at its address.
            Err(JobError::Placement(error))
                if error.refusal().is_some_and(|status| status.code() == Code::Unimplemented)
                    && auth.closed.list_age().is_none() =>
            {
                auth.closed.replace(std::iter::empty(), Vec::new());
            }
            Err(error) => tracing::debug!(%error, "could not list the backup jobs"),
        }
        tokio::time::sleep(backoff.pause()).await;
    }
}

async fn claim_and_execute(jobs: Jobs, id: u64, address: String, metadata: MetadataLog) {
    let run = match Run::claim(jobs, id, address).await {
        Ok(run) => run,
        Err(error) => return tracing::debug!(job = id, %error, "did not get a backup job"),
    };
    tracing::info!(job = id, kind = run.job.task.kind(), "executing a backup job");
    let result = tokio::select! {
        result = execute(&run, &metadata) => Some(result),
        () = run.keep_lease() => None,
    };
    let Some(result) = result else {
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
