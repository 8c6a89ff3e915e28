//! A backup job that this gateway has claimed, with its progress, its errors and its bandwidth.

use super::registry::Jobs;
use crate::runner::{ErrorStreak, JobError, new_holder};
use parking_lot::Mutex;
use rangedb_backup::{Archive, EncryptionKey, Store};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::nodes::BulkWrite;
use rangedb_gateway_core::transaction::{RunOptions, Write};
use rangedb_jobs::backup::{Change, Job, JobState, Location, Progress, Task};
use rangedb_types::{FeatureLevel, Pacer, Timestamp, invariant};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause before a job tries again after an error.
const ERROR_PAUSE: Duration = Duration::from_secs(2);
/// After this time without access to the store, another gateway gets to try.
const STORE_OUTAGE_MAX: Duration = Duration::from_secs(10);
/// The longest wait of a batch for the write backlog of storage nodes.
const BACKLOG_WAIT_MAX: Duration = Duration::from_secs(60);
/// Limits of what a job reads between two positions from which another gateway can continue.
const SLICE_BYTES_MIN: u64 = 1 << 20;
const SLICE_BYTES_MAX: u64 = 64 << 20;
/// Longer messages and errors are cut.
const TEXT_BYTES_MAX: usize = 16 << 10;

/// The parts of a job that fail independently of each other.
#[derive(Clone, Copy)]
pub(super) enum Activity {
    Main,
    ChangeLog,
    Metadata,
}

/// The execution of a job under one lease.
pub(super) struct Run {
    pub jobs: Jobs,
    /// The job at the time of the claim.
    pub job: Job,
    key: Option<EncryptionKey>,
    state: Mutex<RunState>,
}

struct RunState {
    progress: Progress,
    /// By activity.
    errors: [Option<String>; 3],
    /// By activity.
    streaks: [ErrorStreak; 3],
    /// By activity: the first and the last of consecutive attempts that could not reach the store.
    store_outages: [Option<(Instant, Instant)>; 3],
    /// The error of the last holder, until this one makes progress. A job with an error does not renew its hold.
    inherited_error: String,
    /// What needs an administrator, although the job advances.
    findings: Vec<String>,
    /// False after a failure to open the archive, for example in a folder that is not mounted.
    has_archive: bool,
    /// The number of the last report. A report contains all updates of the earlier ones.
    sequence: u64,
    lease_expires: Timestamp,
    bandwidth: Pacer<Instant>,
}

impl Run {
    pub(super) async fn claim(jobs: Jobs, id: u64, gateway: String) -> Result<Self, JobError> {
        let holder = new_holder();
        let (job, key) = jobs.change(&Change::Claim { id, holder, gateway }).await?;
        let state = Mutex::new(RunState {
            progress: job.progress.clone(),
            errors: Default::default(),
            streaks: [ErrorStreak::begin(); 3],
            store_outages: Default::default(),
            inherited_error: job.progress.error.clone(),
            findings: job.progress.findings().map(str::to_owned).collect(),
            has_archive: true,
            sequence: job.lease.sequence,
            lease_expires: job.lease.expires,
            bandwidth: Pacer::new(job.bytes_per_second, Duration::ZERO, Instant::now()),
        });
        Ok(Self { jobs, job, key: EncryptionKey::from_bytes(&key)?, state })
    }

    pub(super) async fn archive(&self, location: &Location) -> Result<Archive, JobError> {
        let opened =
            Archive::open(Store::open(&location.url)?, &location.cluster, self.key.clone()).await;
        self.state.lock().has_archive = opened.is_ok();
        Ok(opened?)
    }

    pub(super) const fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    pub(super) fn progress(&self) -> Progress {
        self.state.lock().progress.clone()
    }

    /// Changes the progress. The next report stores it.
    pub(super) fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.state.lock().progress);
    }

    pub(super) fn begin_phase(&self, message: &str, total_bytes: u64) {
        self.update(|progress| {
            message.clone_into(&mut progress.message);
            (progress.done_bytes, progress.total_bytes) = (0, total_bytes);
        });
    }

    pub(super) fn set_findings(&self, findings: Vec<String>) {
        self.state.lock().findings = findings;
    }

    pub(super) fn add_done(&self, bytes: u64) {
        self.update(|progress| progress.done_bytes += bytes);
    }

    /// Counts bytes as done, and waits until the bandwidth limit allows them.
    pub(super) async fn throttle(&self, bytes: u64) {
        self.add_done(bytes);
        if self.job.bytes_per_second > 0 {
            let wait = self.state.lock().bandwidth.reserve(bytes, Instant::now());
            sleep(wait).await;
        }
    }

    /// The size of the job's slices: what its bandwidth allows in a second, so that a slow job loses little time too.
    /// Below feature level 6 a slice never ends, so that no position is stored.
    pub(super) fn slice_bytes(&self) -> u64 {
        match self.job.bytes_per_second {
            _ if !self.jobs.is_active(FeatureLevel::SIXTH) => u64::MAX,
            0 => SLICE_BYTES_MAX,
            bytes => bytes.clamp(SLICE_BYTES_MIN, SLICE_BYTES_MAX),
        }
    }

    /// Waits while the replicas of sorted writes have a backlog. Call it before taking their snapshot and deadline.
    pub(super) async fn yield_to_backlog(&self, writes: &[Write]) {
        let dispatcher = &self.jobs.dispatcher;
        // A restore knows its spans, and makes its ranges itself.
        if !matches!(self.job.task, Task::Restore(_)) {
            dispatcher.note_bulk_write(writes.iter().map(Write::key_and_size));
        }
        let bulk = BulkWrite::new(&dispatcher.routes, writes.iter().map(Write::key_and_size));
        bulk.pace(&dispatcher.nodes, BACKLOG_WAIT_MAX).await;
    }

    pub(super) fn set_error(&self, activity: Activity, error: Option<&JobError>) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        state.errors[activity as usize] = error.map(ToString::to_string);
        // The metadata is followed whether the job advances or not.
        if !matches!(activity, Activity::Metadata) {
            state.inherited_error.clear();
        }
        // A full location is full for every gateway.
        let is_outage = !error.is_some_and(JobError::is_location_full)
            && matches!(error, Some(JobError::Archive(it)) if it.is_retryable() || !state.has_archive);
        let outage = &mut state.store_outages[activity as usize];
        *outage = is_outage.then(|| (outage.map_or(now, |(first, _)| first), now));
    }

    /// True if this gateway should leave the job to one that may have better access to the store.
    pub(super) fn has_lost_store(&self) -> bool {
        let outages = self.state.lock().store_outages;
        outages.into_iter().flatten().any(|(first, last)| last - first >= STORE_OUTAGE_MAX)
    }

    /// Shows an error to administrators, and pauses before the next attempt.
    pub(super) async fn pause_after(&self, activity: Activity, error: &JobError) {
        self.show_error(activity, error);
        sleep(ERROR_PAUSE).await;
    }

    pub(super) fn show_error(&self, activity: Activity, error: &JobError) {
        self.log_error(activity, error);
        self.set_error(activity, Some(error));
    }

    /// Warns once about consecutive errors. A change of leaders fails single attempts, so the first error of the cluster
    /// is no warning yet.
    fn log_error(&self, activity: Activity, error: &JobError) {
        let mut state = self.state.lock();
        let is_first = state.errors[activity as usize].is_none();
        let streak = &mut state.streaks[activity as usize];
        if is_first {
            *streak = ErrorStreak::begin();
        }
        if is_first && error.is_retryable() && !matches!(error, JobError::Archive(_)) {
            tracing::info!(job = self.job.id, %error, "a backup job repeats a step");
        } else if streak.take_warning(Duration::ZERO) {
            tracing::warn!(job = self.job.id, %error, "a backup job is delayed by an error");
        }
    }

    /// Stores the progress in placement, and renews the lease.
    pub(super) async fn report(&self, state: JobState) -> Result<(), JobError> {
        let (sequence, mut progress) = {
            let mut own = self.state.lock();
            own.sequence += 1;
            let error = own.errors.iter().flatten().next().unwrap_or(&own.inherited_error).clone();
            let mut progress = Progress { error, ..own.progress.clone() };
            progress.set_findings(&own.findings);
            (own.sequence, progress)
        };
        for text in [&mut progress.message, &mut progress.error] {
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        }
        let (id, holder) = (self.job.id, self.job.lease.holder);
        let report = Change::Report { id, holder, sequence, state, progress };
        let (job, _) = self.jobs.change(&report).await?;
        let mut own = self.state.lock();
        own.lease_expires = own.lease_expires.max(job.lease.expires);
        Ok(())
    }

    /// Renews the lease. False if the job was cancelled, another gateway has claimed it, or this one has lost the store.
    pub(super) async fn renew(&self) -> bool {
        let is_refused =
            self.report(JobState::Running).await.is_err_and(|error| !error.is_retryable());
        !is_refused && !self.has_lost_store()
    }

    /// How the job writes its target.
    pub(super) fn write_options(&self) -> RunOptions {
        let state = self.state.lock();
        invariant!(
            state.progress.closed && state.progress.has_written,
            "a job writes only a target that stays closed if the job fails"
        );
        RunOptions { job_id: Some(self.job.id), is_aligned: false }
    }

    /// A new timestamp that lies below every version that a later holder of the lease writes.
    pub(super) async fn timestamp_in_lease(&self) -> Result<Timestamp, JobError> {
        let now = self.jobs.now().await?;
        if now >= self.state.lock().lease_expires {
            let why = "the lease of the job was not renewed in time".to_owned();
            return Err(Failure::PlacementUnavailable { why }.into());
        }
        Ok(now)
    }
}
