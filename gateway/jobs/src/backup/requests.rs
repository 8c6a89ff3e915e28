//! The requests of administrators. They are checked before a job is stored.

use super::registry::{Jobs, location_of};
use super::restore::{check_empty, is_empty};
use super::{destination, etcd_stores, rewrites};
use crate::runner::JobError;
use rangedb_backup::{Archive, Catalog, EncryptionKey, INCREMENTALS_MAX, Store};
use rangedb_gateway_core::errors::Failure;
use rangedb_host::SystemRandom;
use rangedb_jobs::backup::{Change, Job, JobState, Restore, Schedule, StoredEncryptionKey, Task};
use rangedb_proto::internal::v1::RaiseTimestampsRequest;
use rangedb_proto::v1::{
    BackupLocation, CreateBackupRequest, DeleteBackupRequest, ListBackupsResponse, RestoreRequest,
    RewindRequest, ScheduleBackupsRequest, StoredBackup,
};
use rangedb_types::limits::check_key;
use rangedb_types::{FeatureLevel, Random as _, Timestamp};
use std::ops::RangeInclusive;
use std::time::Duration;

const FULL_INTERVALS: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(366 * 86_400);
const FULL_INTERVAL_DEFAULT: Duration = Duration::from_secs(86_400);
/// The oracle cannot go back, so it does not follow a backup further into the future than this.
const TIMESTAMP_RAISE_MAX: Duration = Duration::from_secs(366 * 86_400);

fn check_prefix(field: &'static str, prefix: &[u8]) -> Result<(), Failure> {
    match check_key(prefix) {
        Err(error) if !prefix.is_empty() => Err(Failure::invalid(field, error.to_string())),
        _ => Ok(()),
    }
}

fn refuse_for(fault: Option<String>) -> Result<(), JobError> {
    fault.map_or(Ok(()), |why| Err(JobError::Refused(why)))
}

/// A cluster that was installed again has its own backups beside those that are wanted.
fn check_only_cluster(archive: &Archive) -> Result<(), JobError> {
    let (url, own, others) =
        (archive.url(), archive.cluster(), archive.other_clusters().join(", "));
    refuse_for((!others.is_empty()).then(|| {
        format!(
            "{url} has backups of {others} and of this cluster, {own}; choose one with --cluster"
        )
    }))
}

fn check_schedule(request: &ScheduleBackupsRequest) -> Result<(), Failure> {
    let full_interval = Duration::from_millis(request.full_interval_ms);
    if !full_interval.is_zero() && !FULL_INTERVALS.contains(&full_interval) {
        let message = "the time between full backups must be from a second to a year";
        return Err(Failure::invalid("full_interval_ms", message));
    }
    if request.log && request.no_log {
        return Err(Failure::invalid("no_log", "give either `log` or `no_log`"));
    }
    if request.keep_ms > 0 && request.keep_all {
        return Err(Failure::invalid("keep_all", "give either `keep_ms` or `keep_all`"));
    }
    Ok(())
}

impl Jobs {
    /// Opens the archive for a backup or a new schedule, unless it lacks a key or is a folder of only some gateways.
    async fn checked_archive(
        &self,
        location: &BackupLocation,
        unencrypted: bool,
    ) -> Result<Archive, JobError> {
        // A malformed location is reported first.
        Store::open(&location.url)?;
        if location.encryption_key.is_empty() && !unencrypted {
            refuse_for(destination::missing_key(self).await?)?;
        }
        let archive = self.own_archive(location).await?;
        refuse_for(destination::unshared_folder(self, &archive).await?)?;
        Ok(archive)
    }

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
        let location = request.location.clone().unwrap_or_default();
        let started = self.start_backup(&location, &request).await;
        if let Err(error) = &started {
            self.record_failure(&location.url, error).await;
        }
        started
    }

    async fn start_backup(
        &self,
        location: &BackupLocation,
        request: &CreateBackupRequest,
    ) -> Result<Job, JobError> {
        let archive = self.checked_archive(location, request.unencrypted).await?;
        if let Some(Job { id, task, .. }) =
            self.all().await?.into_iter().find(Job::replaces_all_keys)
        {
            return Err(JobError::Refused(format!(
                "job {id} ({}) has written only a part of the keys; back up when it has succeeded, or after `admin backup cancel {id}`",
                task.kind()
            )));
        }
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
        self.start(task, request.bytes_per_second, &location.encryption_key).await
    }

    pub async fn schedule(&self, request: ScheduleBackupsRequest) -> Result<Job, JobError> {
        check_schedule(&request)?;
        let given = request.location.unwrap_or_default();
        let url = Store::open(&given.url)?.url().to_owned();
        let present =
            self.all().await?.into_iter().filter(Job::is_running).find_map(|job| match job.task {
                Task::Schedule(schedule) => Some((schedule, job.bytes_per_second)),
                _ => None,
            });
        let (present, present_bandwidth) = present.unzip();
        let archive = match present.as_ref().map(|it| &it.location.url) {
            Some(same) if *same == url => self.own_archive(&given).await?,
            Some(other) if !request.replace => {
                return Err(JobError::Refused(format!(
                    "a cluster has one schedule, and this one backs up to {other}; give --replace to end that, or make single backups with `admin backup create`"
                )));
            }
            _ => self.checked_archive(&given, request.unencrypted).await?,
        };
        // A new schedule continues the old one, unless the files of that one are gone.
        let (earlier, usable) =
            (self.using(&archive).await?, Catalog::read(&archive).await?.usable());
        for job in earlier {
            let last = job.progress.last_backup;
            if !last.is_zero() && !usable.contains(&last) {
                self.cancel(job.id).await?;
            }
        }
        let (present, time) =
            (present.as_ref(), |ms: u64| (ms > 0).then(|| Duration::from_millis(ms)));
        let full_interval = time(request.full_interval_ms).or(present.map(|it| it.full_interval));
        let was_accepted = present.is_some_and(|it| it.unencrypted && it.location.url == url);
        let task = Task::Schedule(Schedule {
            location: location_of(&archive),
            full_interval: full_interval.unwrap_or(FULL_INTERVAL_DEFAULT),
            log: request.log || (!request.no_log && present.is_some_and(|it| it.log)),
            keep: time(request.keep_ms)
                .or(present.and_then(|it| it.keep))
                .filter(|_| !request.keep_all),
            unencrypted: (request.unencrypted || was_accepted)
                && self.is_active(FeatureLevel::SIXTH),
        });
        let bandwidth = present_bandwidth.filter(|_| request.keep_bandwidth);
        let bandwidth = bandwidth.unwrap_or(request.bytes_per_second);
        self.start(task, bandwidth, &given.encryption_key).await
    }

    pub async fn verify(&self, location: BackupLocation) -> Result<Job, JobError> {
        let task = Task::Verify { location: location_of(&self.find_archive(&location).await?) };
        self.start(task, 0, &location.encryption_key).await
    }

    pub async fn restore(&self, request: RestoreRequest) -> Result<Job, JobError> {
        let RestoreRequest { location, version, prefix, into, metadata, keys_only, .. } = request;
        let (given, into) = (location.unwrap_or_default(), into.unwrap_or_else(|| prefix.clone()));
        check_prefix("prefix", &prefix)?;
        check_prefix("into", &into)?;
        let is_whole = prefix.is_empty() && into.is_empty();
        if metadata && keys_only {
            return Err(
                Failure::invalid("keys_only", "give either `metadata` or `keys_only`").into()
            );
        }
        if metadata && !is_whole && !self.is_active(FeatureLevel::SIXTH) {
            let why = "--metadata for a prefix needs feature level 6; run `admin upgrade finalise` first, or restore only the keys";
            return Err(JobError::Refused(why.to_owned()));
        }
        let metadata = metadata || (is_whole && !keys_only);
        let archive = self.find_archive(&given).await?;
        if is_whole && given.cluster_id.is_empty() {
            check_only_cluster(&archive)?;
        }
        let catalog = self.catalog(&archive).await?;
        let (backup, to) = catalog.choose((version > 0).then_some(Timestamp(version)))?;
        if let Ok(end) = catalog.restorable_until(backup)
            && let Some(next) = catalog.usable().into_iter().find(|next| end < to && to < *next)
        {
            return Err(JobError::Refused(format!(
                "version {to} lies in a gap of the change log; restore a version up to {end}, or from {next} on"
            )));
        }
        if !request.accept_unfinished {
            rewrites::check_moment(&catalog, (backup, to), &prefix).await?;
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
            let raise = RaiseTimestampsRequest { above: newest.0 };
            self.call(raise, |mut rpc, it| async move { rpc.raise_timestamps(it).await }).await?;
        }
        let (location, prefix, into) = (location_of(&archive), prefix.into(), into.into());
        let task = Task::Restore(Restore { location, backup, to, prefix, into, metadata });
        self.start(task, request.bytes_per_second, &given.encryption_key).await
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

    /// A backup or verification that has failed becomes cancelled, which ends the warning about it.
    pub async fn cancel(&self, id: u64) -> Result<Job, JobError> {
        let job = self.administer(&Change::Cancel { id }).await?;
        if job.state != JobState::Failed
            || job.task.target().is_some()
            || !self.is_active(FeatureLevel::SIXTH)
        {
            return Ok(job);
        }
        self.administer(&Change::Amend { id, state: JobState::Cancelled, progress: job.progress })
            .await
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
        catalog.delete(version).await?;
        self.record_deletions(&archive, &catalog).await
    }
}
