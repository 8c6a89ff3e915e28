//! The arguments of `admin backup` and `admin rewind`. Owns: the text of moments, locations and keys.

use crate::exit::Failure;
use crate::options::timeout;
use rangedb_proto::v1::BackupLocation;
use rangedb_service::Bytes;
use rangedb_service::grpc::text_file;
use rangedb_types::Timestamp;
use rangedb_types::timestamp::LOGICAL_BITS;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// A smaller number is a Unix time or a mistake: as a version it would lie before the year 2001.
const VERSION_MIN: Timestamp = Timestamp::new(1_000_000_000_000, 0);
const KEY_DIGITS: usize = 64;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Start a backup of all keys at the present version
    Create {
        #[command(flatten)]
        place: Destination,
        /// Store only the differences to the newest backup there
        #[arg(long)]
        incremental: bool,
        /// Keys and values to read a second; 0B: no limit
        #[arg(long, value_name = "SIZE", default_value = "64MiB")]
        bandwidth: Bytes,
        /// Wait until the backup is complete
        #[arg(long)]
        wait: bool,
    },
    /// Make backups regularly; replaces an earlier schedule, and ends with `cancel`
    Schedule {
        #[command(flatten)]
        place: Destination,
        /// Time between two full backups
        #[arg(long, value_name = "TIME", value_parser = timeout, default_value = "24h")]
        full: Duration,
        /// Also store every change, so that any moment can be restored
        #[arg(long)]
        log: bool,
        /// Delete all backups there that only older moments need [default: delete nothing]
        #[arg(long, value_name = "TIME", value_parser = timeout)]
        keep: Option<Duration>,
        /// Keys and values that a full backup reads a second; 0B: no limit
        #[arg(long, value_name = "SIZE", default_value = "64MiB")]
        bandwidth: Bytes,
    },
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
    },
    /// End a job or the schedule, and open the keys that it has closed
    Cancel {
        #[arg(value_name = "JOB")]
        job: u64,
    },
    /// Write placement's metadata from the newest backup into a file; needs no running cluster
    Metadata {
        #[command(flatten)]
        source: Source,
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
pub struct Destination {
    /// A folder that all gateways see, or s3://BUCKET/PATH with the AWS_ variables of the gateways
    #[arg(value_name = "URL")]
    url: String,
    /// File with the encryption key: 64 hexadecimal digits, as from `openssl rand -hex 32`
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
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
    /// The moment: a version, or a time like 2026-01-31T12:00:00Z [default: the newest]
    #[arg(long, value_name = "VERSION|TIME", value_parser = moment)]
    pub to: Option<u64>,
    /// Restore only the keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Replace the prefix by this one
    #[arg(long, value_name = "PREFIX")]
    pub into: Option<OsString>,
    /// Also add the settings and key spaces that this cluster lacks, and from an encrypted backup roles, users and API keys
    #[arg(long)]
    pub metadata: bool,
    /// Keys and values to write a second [default: no limit]
    #[arg(long, value_name = "SIZE")]
    pub bandwidth: Option<Bytes>,
    #[command(flatten)]
    pub waiting: Waiting,
}

#[derive(Debug, clap::Args)]
pub struct RewindArguments {
    /// '' stands for all keys
    #[arg(value_name = "PREFIX", allow_negative_numbers = true)]
    pub prefix: OsString,
    /// The moment: a version, or a time like 2026-01-31T12:00:00Z, within gc_retention or a hold
    #[arg(long, value_name = "VERSION|TIME", value_parser = moment)]
    pub to: u64,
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
        // `s3:/bucket` is a mistyped URL, which the gateway refuses, and no folder.
        let is_url = self.url.contains("://") || self.url.starts_with("s3:");
        let url = match std::path::absolute(&self.url) {
            Ok(path) if !is_url => path.display().to_string(),
            _ => self.url,
        };
        let key = self.key_file.as_deref().map(read_key).transpose()?.unwrap_or_default();
        Ok(BackupLocation { url, encryption_key: key.into(), cluster_id: String::new() })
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

fn read_key(path: &Path) -> Result<Vec<u8>, Failure> {
    let shown = path.display();
    let text = text_file::read(path)
        .map_err(|error| Failure::usage(format!("cannot read {shown}: {error}")))?;
    let digits: Option<Vec<u32>> = text.trim().chars().map(|digit| digit.to_digit(16)).collect();
    let digits = digits.filter(|digits| digits.len() == KEY_DIGITS).ok_or_else(|| {
        Failure::usage(format!(
            "{shown} must hold {KEY_DIGITS} hexadecimal digits; `openssl rand -hex 32` makes a key"
        ))
    })?;
    Ok(digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8).collect())
}

/// Parses a version, or a time as in RFC 3339. A time stands for the first version of its millisecond.
fn moment(text: &str) -> Result<u64, String> {
    let version = text.parse().ok().or_else(|| unix_ms(text)?.checked_mul(1 << LOGICAL_BITS));
    version.filter(|version| *version >= VERSION_MIN.0).ok_or_else(|| {
        "write a version, or a time with its zone like 2026-01-31T12:00:00Z or 2026-01-31T13:00:00+01:00".to_owned()
    })
}

fn unix_ms(text: &str) -> Option<u64> {
    let (local, offset_minutes) = match text.strip_suffix('Z') {
        Some(local) => (local, 0),
        None => {
            let (local, offset) = text.split_at_checked(text.len().checked_sub(6)?)?;
            let (hours, minutes) = offset.strip_prefix(['+', '-'])?.split_once(':')?;
            let minutes =
                i64::from(hours.parse::<u8>().ok()?) * 60 + i64::from(minutes.parse::<u8>().ok()?);
            (local, if offset.starts_with('-') { -minutes } else { minutes })
        }
    };
    let local = humantime::parse_rfc3339_weak(local).ok()?.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(local.as_millis()).ok()?.checked_add_signed(-offset_minutes * 60_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_a_version_or_a_time_with_its_zone() {
        let noon = Timestamp::new(1_769_860_800_250, 0).0;
        let times = [
            "2026-01-31T12:00:00.25Z",
            "2026-01-31T13:30:00.25+01:30",
            "2026-01-31 07:00:00.25-05:00",
        ];
        for text in times.into_iter().chain([&*noon.to_string()]) {
            assert_eq!(moment(text), Ok(noon), "{text}");
        }
        for text in ["", "0", "1769860800", "2026-01-31T12:00:00", "9999-01-01T00:00:00Z", "ääää"]
        {
            assert!(moment(text).is_err(), "{text}");
        }
    }
}
