//! The arguments of `admin backup` and `admin rewind`.

use crate::support::confirm::Confirmation;
use crate::support::exit::Failure;
use crate::support::moment::Moment;
use crate::support::options::timeout;
use crate::support::output::milliseconds;
use crate::support::user_file;
use rangedb_proto::v1::{BackupLocation, ScheduleBackupsRequest};
use rangedb_service::Bytes;
use rangedb_service::grpc::text_file;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

const KEY_DIGITS: usize = 64;
const BYTES_PER_SECOND_DEFAULT: u64 = 64 << 20;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Back up all keys at the present version
    Create {
        #[command(flatten)]
        place: Destination,
        /// Store only the differences to the newest backup there
        #[arg(long)]
        incremental: bool,
        /// Keys and values to read a second; 0B: no limit
        #[arg(long, value_name = "SIZE", default_value = "64MiB")]
        bandwidth: Bytes,
        #[command(flatten)]
        plain: Plain,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Make backups regularly, or change the schedule, which keeps what is not given; it ends with `cancel`
    Schedule(ScheduleArguments),
    /// Show the last restorable moment and the jobs; exit code 1 if something needs attention
    Status,
    /// List the backups at a location, and the moments that can be restored
    List(Source),
    /// Read every file at a location; exit code 1 and their names if some are missing or damaged
    Verify(Source),
    /// Write the keys of a moment into an empty cluster, or under a prefix without keys
    Restore(RestoreArguments),
    /// Delete a backup, and the changes that no other backup can use
    Delete {
        #[command(flatten)]
        source: Source,
        /// The version of the backup, as `list` shows it
        #[arg(value_name = "VERSION")]
        backup: u64,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// End a job or the schedule, and open the keys that it has closed; or dismiss a failed backup
    Cancel { job: u64 },
    /// Write placement's metadata from the newest backup into a file; needs no running cluster
    Metadata {
        #[command(flatten)]
        source: Source,
        file: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
pub struct Destination {
    /// A folder that all gateways see, or s3://BUCKET/PATH with the AWS_ variables of the gateways
    url: String,
    /// File with the encryption key: 64 hexadecimal digits, as from `openssl rand -hex 32`
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub struct Plain {
    /// Accept backups with plain values and without users, although the cluster is encrypted or has users
    #[arg(long, conflicts_with = "key_file")]
    pub unencrypted: bool,
}

#[derive(Debug, clap::Args)]
pub struct ScheduleArguments {
    #[command(flatten)]
    place: Destination,
    /// Time between two full backups [default: as it is, or 24h]
    #[arg(long, value_name = "TIME", value_parser = timeout)]
    full: Option<Duration>,
    /// Also store every change, so that any moment can be restored
    #[arg(long)]
    log: bool,
    /// End the change log
    #[arg(long, conflicts_with = "log")]
    no_log: bool,
    /// Delete the scheduled backups there that only older moments need [default: as it is, or delete nothing]
    #[arg(long, value_name = "TIME", value_parser = timeout)]
    keep: Option<Duration>,
    /// Delete nothing
    #[arg(long, conflicts_with = "keep")]
    keep_all: bool,
    /// Keys and values that a full backup reads a second; 0B: no limit [default: as it is, or 64MiB]
    #[arg(long, value_name = "SIZE")]
    bandwidth: Option<Bytes>,
    /// End the schedule at another location
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    plain: Plain,
}

#[derive(Debug, clap::Args)]
pub struct Source {
    #[command(flatten)]
    place: Destination,
    /// The cluster that made the backups [default: this one if it has backups there, or else the only one]
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
}

#[derive(Debug, clap::Args)]
pub struct RestoreArguments {
    #[command(flatten)]
    pub source: Source,
    /// The moment: a version, a time ago like 5m, or a time like 2026-12-24T18:00+01:00 [default: the newest]
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true, value_parser = Moment::parse)]
    pub to: Option<Moment>,
    /// Restore only the keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Replace the prefix by this one
    #[arg(long, value_name = "PREFIX")]
    pub into: Option<OsString>,
    /// Also add the key spaces and indexes that lie in the prefix; a restore of the whole cluster adds all metadata anyway
    #[arg(long)]
    pub metadata: bool,
    /// Add no settings, key spaces, indexes, roles, users or API keys
    #[arg(long, conflicts_with = "metadata")]
    pub keys_only: bool,
    /// Accept a moment at which a restore, a rewind or a link had replaced only a part of these keys
    #[arg(long)]
    pub accept_unfinished: bool,
    /// Keys and values to write a second [default: no limit]
    #[arg(long, value_name = "SIZE")]
    pub bandwidth: Option<Bytes>,
    #[command(flatten)]
    pub waiting: Waiting,
}

#[derive(Debug, clap::Args)]
pub struct RewindArguments {
    /// Prefix of the keys
    #[arg(value_name = "PREFIX", allow_negative_numbers = true, required_unless_present = "all")]
    pub prefix: Option<OsString>,
    /// All keys, instead of a PREFIX
    #[arg(long, conflicts_with = "prefix")]
    pub all: bool,
    /// The moment: a version, a time ago like 5m, or a time like 2026-12-24T18:00+01:00, within gc_retention, a hold or the history of a key space
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true, value_parser = Moment::parse)]
    pub to: Moment,
    /// Change nothing; count the keys that would be deleted, restored and changed, and name the first ones
    #[arg(long, conflicts_with_all = ["wait", "no_wait"])]
    pub dry_run: bool,
    /// With --dry-run: print every such key on a line, with its old and new version; JSON also has both values
    #[arg(long, requires = "dry_run", conflicts_with_all = ["wait", "no_wait"])]
    pub list: bool,
    #[command(flatten)]
    pub confirmation: Confirmation,
    #[command(flatten)]
    pub waiting: Waiting,
}

#[derive(Debug, clap::Args)]
pub struct Waiting {
    /// Wait until the job has ended (the default)
    #[arg(long, conflicts_with = "no_wait")]
    wait: bool,
    /// Only start the job
    #[arg(long)]
    no_wait: bool,
}

impl Waiting {
    pub const fn waits(&self) -> bool {
        self.wait || !self.no_wait
    }
}

impl Destination {
    /// A relative folder starts at the working directory.
    pub fn location(self) -> Result<BackupLocation, Failure> {
        let url = url_of(&self.url).map_err(|why| {
            Failure::usage(format!(
                "the location of backups is a folder or s3://BUCKET/PATH: {why}"
            ))
        })?;
        let key = self.key_file.as_deref().map(read_key).transpose()?.unwrap_or_default();
        Ok(BackupLocation { url, encryption_key: key.into(), cluster_id: String::new() })
    }
}

impl ScheduleArguments {
    pub fn into_request(self) -> Result<ScheduleBackupsRequest, Failure> {
        Ok(ScheduleBackupsRequest {
            location: Some(self.place.location()?),
            full_interval_ms: self.full.map_or(0, |time| milliseconds(time).max(1)),
            log: self.log,
            no_log: self.no_log,
            keep_ms: self.keep.map_or(0, |time| milliseconds(time).max(1)),
            keep_all: self.keep_all,
            bytes_per_second: self.bandwidth.map_or(BYTES_PER_SECOND_DEFAULT, |it| it.get()),
            keep_bandwidth: self.bandwidth.is_none(),
            unencrypted: self.plain.unencrypted,
            replace: self.replace,
        })
    }
}

impl Source {
    pub fn location(self) -> Result<BackupLocation, Failure> {
        Ok(BackupLocation {
            cluster_id: self.cluster.unwrap_or_default(),
            ..self.place.location()?
        })
    }
}

/// The location as gateways take it: absolute, and without `..`, `.` and `//`.
fn url_of(text: &str) -> Result<String, String> {
    if let Some((bucket, path)) = text.strip_prefix("s3://").and_then(|it| it.split_once('/')) {
        let mut parts = vec![bucket];
        for part in path.split('/').filter(|part| !matches!(*part, "" | ".")) {
            match part {
                ".." if parts.len() == 1 => return Err("`..` leads out of the bucket".to_owned()),
                ".." => drop(parts.pop()),
                _ => parts.push(part),
            }
        }
        return Ok(format!("s3://{}", parts.join("/")));
    }
    // `s3:/bucket` is a mistyped URL, which the gateway refuses, and no folder.
    if text.is_empty() || text.starts_with("s3:") {
        return Ok(text.to_owned());
    }
    let folder = user_file::without_parents(&user_file::meant(Path::new(text))?);
    let folder = folder.map_err(|error| format!("the folder cannot be found: {error}"))?;
    folder.into_os_string().into_string().map_err(|_| "the folder is not UTF-8".to_owned())
}

fn read_key(path: &Path) -> Result<Vec<u8>, Failure> {
    let text = text_file::read(path).map_err(|error| user_file::unreadable(path, error))?;
    let shown = path.display();
    hex::decode(text.trim()).ok().filter(|key| 2 * key.len() == KEY_DIGITS).ok_or_else(|| {
        Failure::usage(format!(
            "{shown} must hold {KEY_DIGITS} hexadecimal digits; `openssl rand -hex 32` makes a key"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_in_a_bucket_has_one_name_however_it_is_written() {
        for url in ["s3://b/x/y", "s3://b//x//y/", "s3://b/./x/z/../y/."] {
            assert_eq!(url_of(url).unwrap(), "s3://b/x/y");
        }
        // The variable with the bucket is not set.
        assert_eq!(url_of("s3:///x").unwrap(), "s3:///x");
        assert!(url_of("s3://b/../x").is_err() && url_of("ftp://b/x").is_err());
    }
}
