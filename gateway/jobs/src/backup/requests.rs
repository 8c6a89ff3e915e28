//! The requests of administrators. They are checked before a job is stored.

use super::etcd_stores;
use super::registry::{Jobs, location_of};
use super::restore::{check_empty, is_empty};
use crate::runner::JobError;
use rangedb_backup::{Archive, Catalog, EncryptionKey, INCREMENTALS_MAX, Store};
use rangedb_gateway_core::errors::Failure;
use rangedb_host::SystemRandom;
use rangedb_jobs::backup::{Change, Job, Restore, Schedule, StoredEncryptionKey, Task};
use rangedb_proto::v1::{
    BackupLocation, CreateBackupRequest, DeleteBackupRequest, ListBackupsResponse, RestoreRequest,
    RewindRequest, ScheduleBackupsRequest, StoredBackup,
};
use rangedb_types::limits::check_key;
use rangedb_types::{Random as _, Timestamp};
use std::ops::RangeInclusive;
use std::time::Duration;

const FULL_INTERVALS: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(366 * 86_400);
/// The oracle cannot go back, so it does not follow a backup further into the future than this.
const TIMESTAMP_RAISE_MAX: Duration = Duration::from_secs(366 * 86_400);

fn check_prefix(field: &'static str, prefix: &[u8]) -> Result<(), Failure> {
    match check_key(prefix) {
        Err(error) if !prefix.is_empty() => Err(Failure::invalid(field, error.to_string())),
        _ => Ok(()),
    }
}

impl Jobs {
    async fn own_archive(&self, location: &BackupLocation) -> Result<Archive, JobError> {
        let (store, key) =
            (Store::open(&location.url)?, EncryptionKey::from_bytes(&location.encryption_key)?);
        Ok(Archive::create(store, &self.cluster_id().await?, key).await?)
    }

    async fn find_archive(&self, location: &BackupLocation) -> Result<Archive, JobError> {
        let (store, key) =
            (Store::open(&location.url)?, EncryptionKey::from_bytes(&location.encryption_key)?);
        Ok(Archive::find(store, &location.cluster_id, &self.cluster_id().await?, key).await?)
    }

    async fn start(&self, task: Task, bytes_per_second: u64, key: &[u8]) -> Result<Job, JobError> {
        let (request, key) = (SystemRandom.next_u64(), StoredEncryptionKey(key.to_vec()));
        self.administer(&Change::Start { request, task, bytes_per_second, key }).await
    }

    /// The message of the returned job has a warning about the store, for callers that do not wait for the result.
    async fn start_writing(
        &self,
        task: Task,
        archive: &Archive,
        bytes_per_second: u64,
        key: &[u8],
    ) -> Result<Job, JobError> {
        let warning = archive.warning().await?;
        let mut job = self.start(task, bytes_per_second, key).await?;
        job.progress.message = warning.unwrap_or(job.progress.message);
        Ok(job)
    }

    /// Makes a change whose outcome an administrator must know.
    async fn administer(&self, change: &Change) -> Result<Job, JobError> {
        match self.change(change).await {
            Ok((job, _)) => Ok(job),
            Err(JobError::Placement(error)) if error.is_retryable() => {
                let message =
                    format!("{error}; `admin backup status` shows whether the change was made");
                Err(Failure::ChangeRefused { code: tonic::Code::Unknown, message }.into())
            }
            Err(error) => Err(error),
        }
    }

    pub async fn create(&self, request: CreateBackupRequest) -> Result<Job, JobError> {
        let location = request.location.unwrap_or_default();
        let archive = self.own_archive(&location).await?;
        let mut parent = Timestamp::ZERO;
        if request.incremental {
            let refused = |why| JobError::Refused(format!("{why}; make a full backup first"));
            let catalog = Catalog::read(&archive).await?;
            let none =
                || refused(format!("{} has no complete backup of this cluster", archive.url()));
            parent = catalog.usable().pop().ok_or_else(none)?;
            if catalog.chain(parent)?.len() > INCREMENTALS_MAX {
                return Err(refused(format!(
                    "the last full backup has {INCREMENTALS_MAX} incremental ones"
                )));
            }
        }
        let task = Task::Backup { location: location_of(&archive), parent };
        self.start_writing(task, &archive, request.bytes_per_second, &location.encryption_key).await
    }

    pub async fn schedule(&self, request: ScheduleBackupsRequest) -> Result<Job, JobError> {
        let full_interval = Duration::from_millis(request.full_interval_ms);
        if !FULL_INTERVALS.contains(&full_interval) {
            let message = "the time between full backups must be from a second to a year";
            return Err(Failure::invalid("full_interval_ms", message).into());
        }
        let given = request.location.unwrap_or_default();
        let archive = self.own_archive(&given).await?;
        // A new schedule continues the old one, unless the files of that one are gone.
        let (earlier, usable) =
            (self.using(&archive).await?, Catalog::read(&archive).await?.usable());
        for job in earlier {
            let last = job.progress.last_backup;
            if !last.is_zero() && !usable.contains(&last) {
                self.cancel(job.id).await?;
            }
        }
        let keep = (request.keep_ms > 0).then(|| Duration::from_millis(request.keep_ms));
        let (location, log) = (location_of(&archive), request.log);
        let task = Task::Schedule(Schedule { location, full_interval, log, keep });
        self.start_writing(task, &archive, request.bytes_per_second, &given.encryption_key).await
    }

    pub async fn verify(&self, location: BackupLocation) -> Result<Job, JobError> {
        let task = Task::Verify { location: location_of(&self.find_archive(&location).await?) };
        self.start(task, 0, &location.encryption_key).await
    }

    /// The message of the returned job is empty, or warns that the backups of another cluster may have been meant.
    pub async fn restore(&self, request: RestoreRequest) -> Result<Job, JobError> {
        let RestoreRequest { location, version, prefix, into, metadata, bytes_per_second } =
            request;
        let (given, into) = (location.unwrap_or_default(), into.unwrap_or_else(|| prefix.clone()));
        check_prefix("prefix", &prefix)?;
        check_prefix("into", &into)?;
        let archive = self.find_archive(&given).await?;
        let catalog = self.catalog(&archive).await?;
        let (backup, to) = catalog.choose((version > 0).then_some(Timestamp(version)))?;
        if let Ok(end) = catalog.restorable_until(backup)
            && let Some(next) = catalog.usable().into_iter().find(|next| end < to && to < *next)
        {
            return Err(JobError::Refused(format!(
                "version {to} lies in a gap of the change log; restore a version up to {end}, or from {next} on"
            )));
        }
        etcd_stores::check_restore_target(self, &into).await?;
        check_empty(self, &into).await?;
        // Only in an empty cluster: a jump of the time would let the keys of a live one expire early.
        let (newest, now) = (catalog.newest_version(), self.now().await?);
        if newest >= now && is_empty(self, b"").await? {
            if newest.since(now) > TIMESTAMP_RAISE_MAX {
                let message = "the backups are more than a year ahead of this cluster's time; correct its clocks";
                return Err(JobError::Refused(message.to_owned()));
            }
            self.raise_timestamps(newest).await?;
        }
        let (location, prefix, into) = (location_of(&archive), prefix.into(), into.into());
        let task = Task::Restore(Restore { location, backup, to, prefix, into, metadata });
        let mut job = self.start(task, bytes_per_second, &given.encryption_key).await?;
        let others = archive.other_clusters().join(", ");
        if given.cluster_id.is_empty() && !others.is_empty() {
            job.progress.message = format!(
                "warning: restoring this cluster's own backup, but {} also has backups of {others}; --cluster chooses those",
                archive.url()
            );
        }
        Ok(job)
    }

    pub async fn rewind(&self, request: RewindRequest) -> Result<Job, JobError> {
        check_prefix("prefix", &request.prefix)?;
        let to = Timestamp(request.version);
        if to.is_zero() || to > self.now().await? {
            return Err(Failure::invalid("version", "the moment must lie in the past").into());
        }
        etcd_stores::rewound(self, &request.prefix).await?;
        self.start(Task::Rewind { prefix: request.prefix.into(), to }, 0, &[]).await
    }

    pub async fn cancel(&self, id: u64) -> Result<Job, JobError> {
        self.administer(&Change::Cancel { id }).await
    }

    pub async fn list(&self, location: BackupLocation) -> Result<ListBackupsResponse, JobError> {
        let archive = self.find_archive(&location).await?;
        let catalog = self.catalog(&archive).await?;
        let backups = catalog.backups.iter().map(|(version, manifest)| {
            let manifest = manifest.clone().unwrap_or_default();
            let until = catalog.chain(*version).and_then(|_| catalog.restorable_until(*version));
            StoredBackup {
                version: version.0,
                parent_version: manifest.parent,
                entries: manifest.entries,
                stored_bytes: manifest.stored_bytes,
                problem: until.as_ref().err().map(ToString::to_string).unwrap_or_default(),
                restorable_until: until.unwrap_or_default().0,
            }
        });
        Ok(ListBackupsResponse {
            cluster_id: archive.cluster().to_owned(),
            backups: backups.collect(),
        })
    }

    /// Refuses to delete a backup that a job or another backup needs.
    pub async fn delete(&self, request: DeleteBackupRequest) -> Result<(), JobError> {
        let mut location = request.location.unwrap_or_default();
        // The jobs of another cluster are not known here, so its backups are deleted only if it is named.
        if location.cluster_id.is_empty() {
            location.cluster_id = self.cluster_id().await?;
        }
        let archive = self.find_archive(&location).await?;
        let (mut catalog, version) = (Catalog::read(&archive).await?, Timestamp(request.version));
        let needs = |job: &Job| {
            let own = [job.progress.backing_up, job.progress.last_backup];
            !matches!(job.task, Task::Schedule(_)) || own.contains(&version) || own[1].is_zero()
        };
        if let Some(Job { id, task, .. }) = self.using(&archive).await?.into_iter().find(needs) {
            return Err(JobError::Refused(format!(
                "job {id} ({}) may need this backup; wait for it, or end it with `admin backup cancel {id}`",
                task.kind()
            )));
        }
        Ok(catalog.delete(version).await?)
    }
}
