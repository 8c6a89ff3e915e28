//! `admin backup` and `admin rewind`. A job continues when the CLI stops waiting for it.

mod arguments;
mod report;
mod rewind_plan;

pub use arguments::{Command, RewindArguments};

use crate::support::confirm::FIGURES_TIMEOUT;
use crate::support::connect::{read, written};
use crate::support::exit::{Exit, Failure};
use crate::support::files::Access;
use crate::support::moment::{time_of, version_of};
use crate::support::options::Options;
use crate::support::progress::{Progress, during};
use crate::support::{confirm, connect, files, output};
use arguments::RestoreArguments;
use rangedb_backup::{Archive, Catalog, EncryptionKey, MetadataFile, Store, read_metadata};
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::{Client, FailoverChannel, Version};
use rangedb_proto::v1::backup_job::State;
use rangedb_proto::v1::backups_client::BackupsClient;
use rangedb_proto::v1::{
    BackupJob, BackupLocation, BackupStatus, CancelBackupJobRequest, CreateBackupRequest,
    DeleteBackupRequest, GetBackupStatusRequest, ListBackupsRequest, RestoreRequest, RewindRequest,
    VerifyBackupsRequest,
};
use report::{BackupJson, BackupStatusJson, JobJson};
use rewind_plan::RewindPlan;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::Request;

/// The default time limit of a call that starts a job, which may first read many files.
const STORE_TIMEOUT: Duration = Duration::from_secs(600);
const FULL_INTERVAL_DEFAULT_MS: u64 = 24 * 3_600_000;
const POLL_PAUSE: Duration = Duration::from_millis(250);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// A wait ends if no gateway has answered for this time.
const SILENCE_MAX: Duration = Duration::from_secs(60);

const STARTING: &str = "starting the job";

/// An open connection and the options for its calls.
struct Backups<'a> {
    rpc: BackupsClient<FailoverChannel>,
    /// The same connection, for keys.
    database: Client,
    options: &'a Options,
}

fn request<T>(options: &Options, message: T) -> Request<T> {
    connect::request(message, options.timeout.unwrap_or(STORE_TIMEOUT))
}

/// For a call whose work grows with the number of files. The gateway limits the time of each file.
fn long_request<T>(options: &Options, message: T) -> Request<T> {
    match options.timeout {
        Some(timeout) => connect::request(message, timeout),
        None => Request::new(message),
    }
}

pub async fn run(command: Command, options: &Options) -> Result<(), Failure> {
    if let Command::Metadata { source, file } = command {
        return during("reading the newest backup", write_metadata(source.location()?, &file))
            .await;
    }
    let mut backups = Backups::new(options)?;
    let rpc = &mut backups.rpc;
    let (started, waits) = match command {
        Command::Create { place, incremental, bandwidth, plain, waiting } => {
            let message = CreateBackupRequest {
                location: Some(place.location()?),
                incremental,
                bytes_per_second: bandwidth.get(),
                unencrypted: plain.unencrypted,
            };
            (during(STARTING, rpc.create_backup(request(options, message))).await, waiting.waits())
        }
        Command::Schedule(arguments) => {
            let mut message = arguments.into_request()?;
            // A gateway of 0.4.0 has no default for the interval.
            if message.full_interval_ms == 0 && !backups.has_schedule().await? {
                message.full_interval_ms = FULL_INTERVAL_DEFAULT_MS;
            }
            let scheduling = backups.rpc.schedule_backups(request(options, message));
            (during(STARTING, scheduling).await, false)
        }
        Command::Verify(source) => {
            let message = VerifyBackupsRequest { location: Some(source.location()?) };
            (during(STARTING, rpc.verify_backups(request(options, message))).await, true)
        }
        Command::Restore(arguments) => {
            let waits = arguments.waiting.waits();
            let message = restore_request(arguments, &backups.database).await?;
            (during(STARTING, rpc.restore(request(options, message))).await, waits)
        }
        Command::Cancel { job } => {
            let message = CancelBackupJobRequest { job_id: job };
            (rpc.cancel_backup_job(request(options, message)).await, false)
        }
        Command::Status => return backups.print_status().await,
        Command::List(source) => return backups.list(source.location()?).await,
        Command::Delete { source, backup, confirmation } => {
            let message =
                DeleteBackupRequest { location: Some(source.location()?), version: backup };
            if confirmation.is_needed() {
                let time = time_of(Version(backup));
                confirm::ask(options, &format!("Delete the backup of {time} for good?")).await?;
            }
            let deleting = rpc.delete_backup(long_request(options, message));
            return written(during("deleting the backup", deleting).await).map(drop);
        }
        Command::Metadata { .. } => unreachable!("it needs no gateway, and has run above"),
    };
    backups.follow(written(started)?, waits).await
}

pub async fn rewind(arguments: RewindArguments, options: &Options) -> Result<(), Failure> {
    let mut backups = Backups::new(options)?;
    let prefix = confirm::chosen_prefix(arguments.prefix)?;
    let to = arguments.to.version(&backups.database).await?;
    if arguments.list {
        return rewind_plan::list(&backups.database, &prefix, to, options.output).await;
    }
    if arguments.dry_run {
        let plan = RewindPlan::read(&backups.database, &prefix, to).await?;
        return output::print(options.output, &plan, RewindPlan::text);
    }
    if arguments.confirmation.is_needed() {
        confirm_rewind(&backups, &prefix, to).await?;
    }
    let message = RewindRequest { all_keys: arguments.all, prefix: prefix.into(), version: to.0 };
    let job = written(during(STARTING, backups.rpc.rewind(request(options, message))).await)?;
    backups.follow(job, arguments.waiting.waits()).await
}

async fn confirm_rewind(backups: &Backups<'_>, prefix: &[u8], to: Version) -> Result<(), Failure> {
    let Backups { database, options, .. } = backups;
    let effect = match timeout(FIGURES_TIMEOUT, RewindPlan::read(database, prefix, to)).await {
        Ok(Ok(plan)) if plan.differences() == 0 => return Ok(()),
        Ok(Ok(plan)) => plan.summary(),
        Ok(Err(failure)) if failure.exit == Exit::Usage => return Err(failure),
        // The keys may be closed by an earlier job, for example.
        _ => "undo every later write; --dry-run counts them".to_owned(),
    };
    let (place, time) = (confirm::under(prefix), time_of(to));
    confirm::ask(options, &format!("Rewind the keys {place} to {time}? This would {effect}.")).await
}

async fn restore_request(
    arguments: RestoreArguments,
    database: &Client,
) -> Result<RestoreRequest, Failure> {
    let is_whole =
        [&arguments.prefix, &arguments.into].into_iter().flatten().all(|it| it.is_empty());
    Ok(RestoreRequest {
        location: Some(arguments.source.location()?),
        version: version_of(arguments.to, database).await?.unwrap_or_default().0,
        prefix: arguments.prefix.unwrap_or_default().into_vec().into(),
        into: arguments.into.map(|prefix| prefix.into_vec().into()),
        // A gateway of 0.4.0 adds metadata only on request.
        metadata: arguments.metadata || (is_whole && !arguments.keys_only),
        keys_only: arguments.keys_only,
        accept_unfinished: arguments.accept_unfinished,
        bytes_per_second: arguments.bandwidth.unwrap_or_default().get(),
    })
}

impl<'a> Backups<'a> {
    fn new(options: &'a Options) -> Result<Self, Failure> {
        let database = connect::lazy(options)?;
        Ok(Self { rpc: BackupsClient::new(database.channel()), database, options })
    }

    async fn status(&mut self, timeout: Duration) -> Result<BackupStatus, Failure> {
        let request = connect::request(GetBackupStatusRequest {}, timeout);
        read(self.rpc.get_backup_status(request).await)
    }

    async fn has_schedule(&mut self) -> Result<bool, Failure> {
        let jobs = self.status(self.options.timeout()).await?.jobs;
        Ok(jobs.iter().any(|job| job.kind == "schedule" && job.state() == State::Running))
    }

    async fn print_status(&mut self) -> Result<(), Failure> {
        let status = BackupStatusJson::new(self.status(self.options.timeout()).await?);
        output::print(self.options.output, &status, BackupStatusJson::text)?;
        if status.warnings.is_empty() {
            return Ok(());
        }
        Err(Failure::not_met(status.warnings.join("\n")))
    }

    async fn list(&mut self, location: BackupLocation) -> Result<(), Failure> {
        let names_cluster = !location.cluster_id.is_empty();
        let request = long_request(self.options, ListBackupsRequest { location: Some(location) });
        let listed = read(during("listing backups", self.rpc.list_backups(request)).await)?;
        if !names_cluster {
            eprintln!(
                "backups of cluster {}; if the location has folders of other clusters, --cluster ID lists theirs",
                listed.cluster_id
            );
        }
        let backups =
            listed.backups.into_iter().map_to_vec(|it| BackupJson::new(&listed.cluster_id, it));
        output::print(self.options.output, &backups, |it| BackupJson::table(it))
    }

    /// Prints a job; with `waits`, after it has ended.
    async fn follow(&mut self, mut job: BackupJob, waits: bool) -> Result<(), Failure> {
        if waits {
            job = self.wait_for(job.job_id).await?;
            if job.state() != State::Succeeded {
                let closed = job.closed_prefix.as_ref().map(|_| {
                    format!(
                        "\nits result is incomplete, so its keys stay closed until `admin backup cancel {}`",
                        job.job_id
                    )
                });
                return Err(Failure::not_met(
                    JobJson::new(job).text() + &closed.unwrap_or_default(),
                ));
            }
        }
        output::print(self.options.output, &JobJson::new(job), JobJson::text)
    }

    /// Waits until a job has ended, also while gateways fail.
    async fn wait_for(&mut self, id: u64) -> Result<BackupJob, Failure> {
        let (began, mut answered) = (Instant::now(), Instant::now());
        let mut progress = Progress::spinner(&format!("waiting for job {id}"));
        loop {
            match self.status(POLL_TIMEOUT).await {
                Ok(status) => {
                    let job = status.jobs.into_iter().find(|job| job.job_id == id);
                    let job = job
                        .ok_or_else(|| Failure::other(format!("job {id} is no longer recorded")))?;
                    if job.state() != State::Running {
                        return Ok(job);
                    }
                    progress.report(JobJson::new(job).text());
                    answered = Instant::now();
                }
                Err(failure) if failure.exit == Exit::Refused => {
                    let message =
                        format!("job {id} goes on, but cannot be followed: {}", failure.message);
                    return Err(Failure::new(Exit::OutcomeUnknown, message));
                }
                Err(failure) => progress.report(failure.message),
            }
            if answered.elapsed() > SILENCE_MAX
                || self.options.timeout.is_some_and(|it| began.elapsed() > it)
            {
                let message = format!("job {id} has not ended yet; `admin backup status` shows it");
                return Err(Failure::new(Exit::OutcomeUnknown, message));
            }
            sleep(POLL_PAUSE).await;
        }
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
    let snapshot = newest.await.map_err(Failure::not_met)?;
    files::write(file, &snapshot, Access::Owner)
}
