//! `admin backup` and `admin rewind`. Owns: their calls, and waiting for jobs. Invariant: the end of a wait does not end
//! its job.

mod arguments;
mod report;

pub use arguments::{Command, RewindArguments};

use super::wait::Progress;
use crate::connect::{self, read, written};
use crate::exit::{Exit, Failure};
use crate::files::{self, Access};
use crate::options::Options;
use crate::output::{self, milliseconds};
use arguments::RestoreArguments;
use rangedb_backup::{Archive, Catalog, EncryptionKey, MetadataFile, Store, read_metadata};
use rangedb_client::AuthenticatedChannel;
use rangedb_proto::v1::backup_job::State;
use rangedb_proto::v1::backups_client::BackupsClient;
use rangedb_proto::v1::{
    BackupJob, BackupLocation, BackupStatus, CancelBackupJobRequest, CreateBackupRequest,
    DeleteBackupRequest, GetBackupStatusRequest, ListBackupsRequest, RestoreRequest, RewindRequest,
    ScheduleBackupsRequest, VerifyBackupsRequest,
};
use report::{BackupJson, BackupStatusJson, JobJson};
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

/// The default time limit of a call that reads or deletes many files.
const STORE_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_PAUSE: Duration = Duration::from_millis(250);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// A wait ends if no gateway has answered for this time.
const SILENCE_MAX: Duration = Duration::from_secs(60);

type Client = BackupsClient<AuthenticatedChannel>;

async fn client(options: &Options) -> Result<Client, Failure> {
    Ok(BackupsClient::new(connect::any(options).await?))
}

fn request<T>(options: &Options, message: T) -> Request<T> {
    connect::request(message, options.timeout.unwrap_or(STORE_TIMEOUT))
}

pub async fn run(command: Command, options: &Options) -> Result<(), Failure> {
    let client = client(options);
    match command {
        Command::Create { place, incremental, bandwidth, wait } => {
            let (location, bytes_per_second) = (Some(place.location()?), bandwidth.get());
            let message = CreateBackupRequest { location, incremental, bytes_per_second };
            follow(client.await?.create_backup(request(options, message)).await, wait, options)
                .await
        }
        Command::Schedule { place, full, log, keep, bandwidth } => {
            let message = ScheduleBackupsRequest {
                location: Some(place.location()?),
                full_interval_ms: milliseconds(full),
                log,
                keep_ms: keep.map_or(0, milliseconds),
                bytes_per_second: bandwidth.get(),
            };
            follow(client.await?.schedule_backups(request(options, message)).await, false, options)
                .await
        }
        Command::Verify(source) => {
            let message = VerifyBackupsRequest { location: Some(source.location()?) };
            follow(client.await?.verify_backups(request(options, message)).await, true, options)
                .await
        }
        Command::Restore(arguments) => {
            let (waits, message) = (arguments.waiting.waits(), restore_request(arguments)?);
            follow(client.await?.restore(request(options, message)).await, waits, options).await
        }
        Command::Cancel { job } => {
            let message = CancelBackupJobRequest { job_id: job };
            follow(client.await?.cancel_backup_job(request(options, message)).await, false, options)
                .await
        }
        Command::Status => {
            let status =
                BackupStatusJson::new(status(&mut client.await?, options.timeout()).await?);
            output::print(options.output, &status, BackupStatusJson::text)?;
            if status.warnings.is_empty() {
                Ok(())
            } else {
                Err(Failure::not_met(status.warnings.join("\n")))
            }
        }
        Command::List(source) => {
            let message = ListBackupsRequest { location: Some(source.location()?) };
            let listed = read(client.await?.list_backups(request(options, message)).await)?;
            let backups =
                listed.backups.into_iter().map(|it| BackupJson::new(&listed.cluster_id, it));
            output::print(options.output, &backups.collect::<Vec<_>>(), |it| BackupJson::table(it))
        }
        Command::Delete { source, backup } => {
            let message =
                DeleteBackupRequest { location: Some(source.location()?), version: backup };
            written(client.await?.delete_backup(request(options, message)).await).map(|_| ())
        }
        Command::Metadata { source, file } => write_metadata(source.location()?, &file).await,
    }
}

pub async fn rewind(arguments: RewindArguments, options: &Options) -> Result<(), Failure> {
    let message =
        RewindRequest { prefix: arguments.prefix.into_vec().into(), version: arguments.to };
    let started = client(options).await?.rewind(request(options, message)).await;
    follow(started, arguments.waiting.waits(), options).await
}

fn restore_request(arguments: RestoreArguments) -> Result<RestoreRequest, Failure> {
    Ok(RestoreRequest {
        location: Some(arguments.source.location()?),
        version: arguments.to.unwrap_or_default(),
        prefix: arguments.prefix.unwrap_or_default().into_vec().into(),
        into: arguments.into.map(|prefix| prefix.into_vec().into()),
        metadata: arguments.metadata,
        bytes_per_second: arguments.bandwidth.unwrap_or_default().get(),
    })
}

async fn status(client: &mut Client, timeout: Duration) -> Result<BackupStatus, Failure> {
    read(client.get_backup_status(connect::request(GetBackupStatusRequest {}, timeout)).await)
}

/// Prints the job of a response; with `waits`, after it has ended.
async fn follow(
    response: Result<Response<BackupJob>, Status>,
    waits: bool,
    options: &Options,
) -> Result<(), Failure> {
    let mut job = written(response)?;
    if waits {
        job = wait_for(job.job_id, options).await?;
        if job.state() != State::Succeeded {
            let closed = job.closed_prefix.as_ref().map(|_| {
                format!(
                    "\nits keys are incomplete, and stay closed until `admin backup cancel {}`",
                    job.job_id
                )
            });
            return Err(Failure::not_met(JobJson::new(job).text() + &closed.unwrap_or_default()));
        }
    }
    output::print(options.output, &JobJson::new(job), JobJson::text)
}

/// Waits until a job has ended, and goes on at another gateway if one fails.
async fn wait_for(id: u64, options: &Options) -> Result<BackupJob, Failure> {
    let (began, mut answered, mut progress) = (Instant::now(), Instant::now(), Progress::default());
    let mut options = Options { endpoints: options.gateways(), ..options.clone() };
    loop {
        match async { status(&mut client(&options).await?, POLL_TIMEOUT).await }.await {
            Ok(status) => {
                let job = status.jobs.into_iter().find(|job| job.job_id == id);
                let job =
                    job.ok_or_else(|| Failure::other(format!("job {id} is no longer recorded")))?;
                if job.state() != State::Running {
                    return Ok(job);
                }
                progress.print(JobJson::new(job).text());
                answered = Instant::now();
            }
            Err(failure) if failure.exit == Exit::Refused => {
                let message =
                    format!("job {id} goes on, but cannot be followed: {}", failure.message);
                return Err(Failure::new(Exit::OutcomeUnknown, message));
            }
            Err(failure) => {
                progress.print(failure.message);
                options.endpoints.rotate_left(1);
            }
        }
        if answered.elapsed() > SILENCE_MAX
            || options.timeout.is_some_and(|it| began.elapsed() > it)
        {
            let message = format!("job {id} has not ended yet; `admin backup status` shows it");
            return Err(Failure::new(Exit::OutcomeUnknown, message));
        }
        sleep(POLL_PAUSE).await;
    }
}

/// Reads the store directly: this is needed when placement is lost, and then no gateway works.
async fn write_metadata(location: BackupLocation, file: &Path) -> Result<(), Failure> {
    let newest = async {
        let key = EncryptionKey::from_bytes(&location.encryption_key)?;
        let archive =
            Archive::find(Store::open(&location.url)?, &location.cluster_id, "", key).await?;
        let none = || {
            rangedb_backup::Error::Refused(format!(
                "there is no complete backup at {}",
                location.url
            ))
        };
        let backup = Catalog::read(&archive).await?.usable().pop().ok_or_else(none)?;
        read_metadata(&archive, backup, MetadataFile::Complete).await
    };
    let snapshot = newest.await.map_err(|error| Failure::not_met(error.to_string()))?;
    files::write(file, &snapshot, Access::Owner)
}
