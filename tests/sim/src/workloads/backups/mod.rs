//! Backs up a [`Chain`] while it grows: fully, incrementally, and in half of the runs with a change log. Each round
//! restores a moment, damages the copy and rewinds it. Both results must be the state of the chain at that moment.

mod jobs;
mod target;

use super::answers::require_progress;
use super::chain::{Chain, Moment, call, random_client, think};
use crate::context::RunContext;
use crate::journal;
use anyhow::{Context as _, Result, ensure};
use jobs::Jobs;
use rangedb_client::proto::{
    CreateBackupRequest, RestoreRequest, ScheduleBackupsRequest, StoredBackup, VerifyBackupsRequest,
};
use rangedb_client::{Client, RangeQuery, Version};
use rangedb_sim_world::random;
use std::time::Duration;
use target::RestoreTarget;
use tokio::time::sleep;

const PREFIX: &str = "backups/live/";
/// Longer than the time between two merges of the change log.
const MERGE_WAIT_SECONDS: u32 = 25;

struct Backups {
    context: &'static RunContext,
    jobs: Jobs,
    chain: Chain,
}

pub async fn run(context: &'static RunContext) -> Result<()> {
    let chain = Chain::new(PREFIX, &context.clusters[..1]);
    let workload = Backups { context, jobs: Jobs::new(context), chain };
    let cluster = context.cluster();
    let first = workload.write(cluster.client());
    let second = workload.write(random_client(cluster));
    if let Err(error) = tokio::try_join!(first, second, workload.operate()) {
        journal::fail("backups", &[PREFIX.as_bytes()], format_args!("{error:#}"));
    }
    let client = cluster.client();
    context.call_calmly(async || workload.call_once(&client).await).await?;
    workload.jobs.end_all().await
}

impl Backups {
    async fn call_once(&self, client: &Client) -> Result<()> {
        match random::below(4) {
            0 => require_progress(self.jobs.status().await),
            1 => require_progress(self.jobs.list_backups().await),
            _ => self.chain.write(self.context.cluster(), client).await.map(drop),
        }
    }

    async fn write(&self, client: Client) -> Result<()> {
        while self.context.is_working() {
            self.chain.write(self.context.cluster(), &client).await?;
            think().await;
        }
        Ok(())
    }

    async fn operate(&self) -> Result<()> {
        for client in &self.jobs.intruders {
            self.chain.write(self.context.cluster(), client).await?;
        }
        // A restore of no key fails, and no write deletes the head of the chain.
        while !matches!(self.jobs.client.count(RangeQuery::prefix(PREFIX)).await, Ok(1..)) {
            ensure!(!self.context.is_overdue(), "the chain has no key");
            self.chain.write(self.context.cluster(), &self.jobs.client).await?;
            think().await;
        }
        let has_log = random::one_in(2);
        if has_log {
            self.schedule().await?
        } else {
            self.back_up(false).await?
        }
        let mut has_rewound = false;
        while self.context.is_working() || !has_rewound {
            ensure!(!self.context.is_overdue(), "no rewind has started");
            if !has_log || random::one_in(3) {
                self.back_up(!random::one_in(3)).await?;
            }
            has_rewound |=
                self.restore(self.choose_moment().await?).await?.damage_and_rewind().await?;
        }
        if has_log {
            let last = self.await_whole_log().await?;
            self.await_merge().await?;
            self.restore(self.choose_moment().await?).await?;
            self.restore(last).await?;
        }
        let request = VerifyBackupsRequest { location: self.jobs.location() };
        let start = async || call(self.jobs.rpc().verify_backups(request.clone())).await;
        self.jobs
            .await_success(&self.context.eventually("a verification starts", start).await?)
            .await
    }

    async fn schedule(&self) -> Result<()> {
        let request = ScheduleBackupsRequest {
            location: self.jobs.location(),
            full_interval_ms: random::number(10_000..=90_000),
            log: true,
            ..ScheduleBackupsRequest::default()
        };
        let start = async || call(self.jobs.rpc().schedule_backups(request.clone())).await;
        self.context.eventually("the schedule starts", start).await?;
        self.await_restorable(Version(1)).await
    }

    async fn back_up(&self, incremental: bool) -> Result<()> {
        let request = CreateBackupRequest {
            location: self.jobs.location(),
            incremental,
            ..CreateBackupRequest::default()
        };
        let start = async || call(self.jobs.rpc().create_backup(request.clone())).await;
        let written = self.chain.history().versions().max().unwrap_or_default();
        let job = self.context.eventually("a backup starts", start).await?;
        // A write between the version of the backup and its scan.
        self.chain.write(self.context.cluster(), &self.jobs.client).await?;
        self.jobs.await_success(&job).await?;
        let newest = self.jobs.backups().await?.iter().map(|it| it.version).max();
        ensure!(newest >= Some(written.0), "the backup at {newest:?} lacks the write at {written}");
        Ok(())
    }

    async fn await_restorable(&self, version: Version) -> Result<()> {
        let is_stored = async || {
            let status = self.jobs.status().await?;
            ensure!(status.restorable_version >= version.0, "{status:?}");
            Ok(())
        };
        self.context.eventually("the schedule catches up", is_stored).await
    }

    /// Returns the version of the last write, to which the log must lead from every backup.
    async fn await_whole_log(&self) -> Result<Version> {
        let last = self.chain.history().versions().max().context("nothing was written")?;
        let is_whole = async || {
            let backups = self.jobs.backups().await?;
            ensure!(backups.iter().all(|it| it.restorable_until >= last.0), "{backups:?}");
            Ok(last.max(Version(backups[0].version)))
        };
        self.context.eventually("the change log has all writes, without a gap", is_whole).await
    }

    /// Returns when a merge begins to delete files. None comes if no files are left to merge.
    async fn await_merge(&self) -> Result<()> {
        let files = self.jobs.log_files().await?;
        for _ in 0..MERGE_WAIT_SECONDS {
            sleep(Duration::from_secs(1)).await;
            if !files.is_subset(&self.jobs.log_files().await?) {
                journal::reached("backups: a merged log is restored");
                break;
            }
        }
        Ok(())
    }

    /// The version of a backup, or one in its log: at a write, or just before it.
    async fn choose_moment(&self) -> Result<Version> {
        let backups = self.jobs.backups().await?;
        ensure!(backups.iter().all(|it| it.problem.is_empty()), "a backup is broken: {backups:?}");
        let newest = backups.last().context("no backup is listed")?;
        let &StoredBackup { version, parent_version, restorable_until, .. } =
            if random::one_in(4) { random::pick(&backups) } else { newest };
        let mut writes: Vec<_> = self.chain.history().versions().collect();
        writes.retain(|write| version < write.0 && write.0 <= restorable_until);
        if writes.is_empty() || random::one_in(5) {
            let kind = if parent_version == 0 { "a full" } else { "an incremental" };
            journal::reached(&format!("backups: {kind} backup is restored"));
            return Ok(Version(version));
        }
        journal::reached("backups: a moment of the log is restored");
        Ok(Version(random::pick(&writes).0 - random::number(0..=1)))
    }

    async fn restore(&self, version: Version) -> Result<RestoreTarget<'_>> {
        // A request without an answer may start a job at any time, so each one has its own target.
        let start = async || {
            let target = RestoreTarget::new(&self.jobs).await?;
            let request = RestoreRequest {
                location: self.jobs.location(),
                version: version.0,
                prefix: PREFIX.into(),
                into: Some(target.prefix.clone().into()),
                bytes_per_second: *random::pick(&[0, 100]),
                ..RestoreRequest::default()
            };
            Ok((call(self.jobs.rpc().restore(request)).await?, target))
        };
        let (job, target) = self.context.eventually("a restore starts", start).await?;
        let state = target.result_of(&job).await?;
        let moment = Moment { cluster: self.context.cluster().name, version };
        let checked = self.chain.history().check_at(&state, moment);
        checked.with_context(|| format!("job {} has restored version {version}", job.job_id))?;
        Ok(target)
    }
}
