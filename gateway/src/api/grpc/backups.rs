//! The public `Backups` service.

use crate::auth::{Authorized, Protected};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_jobs::JobError;
use rangedb_gateway_jobs::backup::Jobs;
use rangedb_jobs::backup::{Job, JobState, Task, warnings};
use rangedb_proto::internal::gateway::backups_server::Backups;
use rangedb_proto::v1::backup_job::State;
use rangedb_proto::v1::{
    BackupJob, BackupStatus, CancelBackupJobRequest, CreateBackupRequest, DeleteBackupRequest,
    DeleteBackupResponse, GetBackupStatusRequest, ListBackupsRequest, ListBackupsResponse,
    RestoreRequest, RewindRequest, ScheduleBackupsRequest, VerifyBackupsRequest,
};
use rangedb_types::Timestamp;
use std::fmt::Debug;
use tonic::{Request, Response, Status};

/// The service for backups, restores and rewinds.
pub struct BackupsService(pub Jobs);

type JobResult = Result<Response<BackupJob>, Status>;

/// Checks the permission of a request that changes something, and writes it into the audit log.
pub(super) async fn audited<M: Protected + Debug>(request: Request<M>) -> Result<M, Failure> {
    let (caller, message) = Authorized::check(request)?.into_parts();
    caller.record_change(M::NAME, &format!("{message:?}")).await?;
    Ok(message)
}

fn to_wire(job: Job) -> BackupJob {
    let state = match job.state {
        JobState::Running => State::Running,
        JobState::Succeeded => State::Succeeded,
        JobState::Failed => State::Failed,
        JobState::Cancelled => State::Cancelled,
    };
    let version = match &job.task {
        // One that could not start has no version.
        Task::Backup { .. } if job.progress.backing_up.is_zero() && job.lease.sequence == 0 => {
            Timestamp::ZERO
        }
        Task::Backup { .. } => job.started,
        Task::Schedule(_) => job.progress.last_backup,
        Task::Verify { .. } => Timestamp::ZERO,
        Task::Restore(restore) => restore.to,
        Task::Rewind { to, .. } => *to,
    };
    let log_until = Some(job.restorable()).filter(|until| *until > job.progress.last_backup);
    BackupJob {
        log_until_version: log_until.unwrap_or_default().0,
        job_id: job.id,
        kind: job.task.kind().to_owned(),
        state: state.into(),
        url: job.task.location().map(|location| location.url.clone()).unwrap_or_default(),
        version: version.0,
        closed_prefix: job.closed_prefix().map(|prefix| prefix.to_vec().into()),
        message: job.progress.message,
        error: job.progress.error,
        done_bytes: job.progress.done_bytes,
        total_bytes: job.progress.total_bytes,
        gateway: job.lease.gateway,
    }
}

fn respond(job: Result<Job, JobError>) -> JobResult {
    Ok(Response::new(to_wire(job?)))
}

impl Backups for BackupsService {
    async fn create_backup(&self, request: Request<CreateBackupRequest>) -> JobResult {
        respond(self.0.create(audited(request).await?).await)
    }

    async fn schedule_backups(&self, request: Request<ScheduleBackupsRequest>) -> JobResult {
        respond(self.0.schedule(audited(request).await?).await)
    }

    async fn verify_backups(&self, request: Request<VerifyBackupsRequest>) -> JobResult {
        respond(self.0.verify(audited(request).await?.location.unwrap_or_default()).await)
    }

    async fn restore(&self, request: Request<RestoreRequest>) -> JobResult {
        respond(self.0.restore(audited(request).await?).await)
    }

    async fn rewind(&self, request: Request<RewindRequest>) -> JobResult {
        let request = audited(request).await?;
        Failure::check_prefix("prefix", &request.prefix, request.all_keys)?;
        respond(self.0.rewind(request).await)
    }

    async fn cancel_backup_job(&self, request: Request<CancelBackupJobRequest>) -> JobResult {
        respond(self.0.cancel(audited(request).await?.job_id).await)
    }

    async fn get_backup_status(
        &self,
        request: Request<GetBackupStatusRequest>,
    ) -> Result<Response<BackupStatus>, Status> {
        Authorized::check(request)?;
        let (jobs, now) = (self.0.all().await?, self.0.now().await?);
        let restorable = self.0.last_restorable(&jobs).await;
        let age = restorable.map(|version| now.since(version)).unwrap_or_default();
        Ok(Response::new(BackupStatus {
            restorable_version: restorable.unwrap_or_default().0,
            restorable_age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
            warnings: warnings(&jobs, now),
            jobs: jobs.into_iter().map(to_wire).collect(),
        }))
    }

    async fn list_backups(
        &self,
        request: Request<ListBackupsRequest>,
    ) -> Result<Response<ListBackupsResponse>, Status> {
        let location = Authorized::check(request)?.into_inner().location.unwrap_or_default();
        Ok(Response::new(self.0.list(location).await?))
    }

    async fn delete_backup(
        &self,
        request: Request<DeleteBackupRequest>,
    ) -> Result<Response<DeleteBackupResponse>, Status> {
        self.0.delete(audited(request).await?).await?;
        Ok(Response::new(DeleteBackupResponse {}))
    }
}
