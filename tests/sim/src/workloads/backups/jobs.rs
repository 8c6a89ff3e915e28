//! The store that all gateways share, and the calls by which an operator follows jobs.

use crate::context::RunContext;
use crate::journal;
use crate::workloads::chain::call;
use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use object_store::ObjectStore;
use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use rangedb_client::proto::backup_job::State;
use rangedb_client::proto::backups_client::BackupsClient;
use rangedb_client::proto::{
    BackupJob, BackupLocation, BackupStatus, CancelBackupJobRequest, GetBackupStatusRequest,
    ListBackupsRequest, StoredBackup,
};
use rangedb_client::{Client, FailoverChannel};
use rangedb_sim_world::random;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// No machine has this folder, so a gateway without the simulated store cannot write real files.
const URL: &str = "/dev/null/backups";

pub struct Jobs {
    pub context: &'static RunContext,
    pub client: Client,
    /// One for each gateway. They have seen a version, so their writes need no timestamp of the gateway.
    pub intruders: Vec<Client>,
    location: BackupLocation,
    store: Arc<dyn ObjectStore>,
}

impl Jobs {
    pub fn new(context: &'static RunContext) -> Self {
        let latency = ThrottleConfig {
            wait_put_per_call: random::millis(20..=300),
            wait_get_per_call: random::millis(1..=30),
            wait_list_per_call: random::millis(1..=30),
            wait_delete_per_call: Duration::from_millis(100),
            ..ThrottleConfig::default()
        };
        let store: Arc<dyn ObjectStore> = Arc::new(ThrottledStore::new(InMemory::new(), latency));
        rangedb_sim_disk::supply(Arc::clone(&store));
        let encryption_key = vec![7_u8; *random::pick(&[0, 32])].into();
        let location =
            BackupLocation { url: URL.to_owned(), encryption_key, cluster_id: String::new() };
        let cluster = context.cluster();
        let intruders = (0..cluster.endpoints().len()).map(|it| cluster.client_of(it)).collect();
        Self { context, client: cluster.client(), intruders, location, store }
    }

    pub fn rpc(&self) -> BackupsClient<FailoverChannel> {
        BackupsClient::new(self.client.channel())
    }

    pub fn location(&self) -> Option<BackupLocation> {
        Some(self.location.clone())
    }

    pub async fn status(&self) -> Result<BackupStatus> {
        call(self.rpc().get_backup_status(GetBackupStatusRequest {})).await
    }

    pub async fn refresh(&self, job: &BackupJob) -> Result<BackupJob> {
        let mut jobs = self.status().await?.jobs.into_iter();
        jobs.find(|it| it.job_id == job.job_id).context("the job is not listed")
    }

    pub async fn log_files(&self) -> Result<BTreeSet<String>> {
        let names = self.store.list(None).map_ok(|file| file.location.to_string());
        let mut names: BTreeSet<_> = names.try_collect().await?;
        names.retain(|name| name.contains("/log/"));
        Ok(names)
    }

    /// Oldest first.
    pub async fn backups(&self) -> Result<Vec<StoredBackup>> {
        self.context.eventually("the backups are listed", async || self.list_backups().await).await
    }

    pub async fn list_backups(&self) -> Result<Vec<StoredBackup>> {
        let request = ListBackupsRequest { location: self.location() };
        Ok(call(self.rpc().list_backups(request)).await?.backups)
    }

    /// No fault is a reason for a job to fail.
    pub async fn await_success(&self, job: &BackupJob) -> Result<()> {
        let mut gateway = String::new();
        let ended = self.context.eventually("a job ends", async || {
            let job = self.refresh(job).await?;
            if !gateway.is_empty() && !job.gateway.is_empty() && gateway != job.gateway {
                journal::reached("backups: another gateway continues a job");
            }
            gateway.clone_from(&job.gateway);
            ensure!(job.state() != State::Running, "{job:?}");
            Ok(job)
        });
        let job = ended.await?;
        ensure!(job.state() == State::Succeeded, "a job has failed: {job:?}");
        journal::announce(format_args!("job {}: {}", job.job_id, job.message.escape_debug()));
        journal::reached(&format!("backups: a {} job succeeds", job.kind));
        Ok(())
    }

    /// Cancels the schedule, and waits for the jobs whose requests were not answered.
    pub async fn end_all(&self) -> Result<()> {
        let ended = self.context.eventually("all jobs end", async || {
            for job in self.status().await?.jobs {
                if job.kind == "schedule" {
                    let request = CancelBackupJobRequest { job_id: job.job_id };
                    call(self.rpc().cancel_backup_job(request)).await?;
                } else {
                    // The caller of a backup that could not start got the error, and has repeated it.
                    let has_not_started = job.kind == "backup" && job.version == 0;
                    ensure!(job.state() == State::Succeeded || has_not_started, "{job:?}");
                }
            }
            Ok(())
        });
        ended.await
    }
}
