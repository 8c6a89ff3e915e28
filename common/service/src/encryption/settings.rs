//! The settings and flags of encryption at rest.

use super::{KeyError, key_command};
use crate::settings::Period;
use rangedb_encryption::MasterKeys;
use rangedb_grpc::text_file;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;

const FILE_RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// A KMS charges for calls, and limits them.
const COMMAND_RELOAD_INTERVAL: Duration = Duration::from_secs(60);
const INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Data keys are never deleted, so their number must stay small.
const DATA_KEY_AGE_MIN: Duration = Duration::from_secs(3600);

/// Without `key_file` and `key_command`, nothing is encrypted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EncryptionSettings {
    /// The master keys: 64 hexadecimal digits a line; the first is active.
    pub key_file: Option<PathBuf>,
    /// A command for `sh` that prints the same.
    pub key_command: Option<String>,
    pub key_command_timeout: Period,
    /// How often the master keys are read again. Default: 10s for a file, 1m for a command.
    pub reload_interval: Option<Period>,
    /// A data key of this age is replaced.
    pub data_key_age_max: Period,
}

impl Default for EncryptionSettings {
    fn default() -> Self {
        Self {
            key_file: None,
            key_command: None,
            key_command_timeout: Period(Duration::from_secs(30)),
            reload_interval: None,
            data_key_age_max: Period(Duration::from_secs(7 * 24 * 3600)),
        }
    }
}

impl EncryptionSettings {
    pub const fn is_on(&self) -> bool {
        self.key_file.is_some() || self.key_command.is_some()
    }

    pub(super) fn check(&self) -> Result<(), KeyError> {
        let refused = if self.key_file.is_some() && self.key_command.is_some() {
            "both a key file and a key command are set; give only one of --encryption-key-file and --encryption-key-command"
        } else if self.key_command_timeout.0 < INTERVAL_MIN {
            "setting `encryption.key_command_timeout` must be at least 10ms"
        } else if self.reload_interval() < INTERVAL_MIN {
            "setting `encryption.reload_interval` must be at least 10ms"
        } else if self.data_key_age_max.0 < DATA_KEY_AGE_MIN {
            "setting `encryption.data_key_age_max` must be at least 1h"
        } else {
            return Ok(());
        };
        Err(KeyError::Settings(refused))
    }

    pub(super) fn reload_interval(&self) -> Duration {
        let default =
            if self.key_file.is_some() { FILE_RELOAD_INTERVAL } else { COMMAND_RELOAD_INTERVAL };
        self.reload_interval.map_or(default, Period::get)
    }

    /// The subject of messages.
    pub(super) fn source_name(&self) -> String {
        match &self.key_file {
            Some(path) => format!("the key file {}", printable(&path.to_string_lossy())),
            None => "the output of the key command".to_owned(),
        }
    }

    /// Blocks on the disk, or on the command.
    pub(super) fn read_master_keys(&self) -> Result<MasterKeys, KeyError> {
        let unreadable = |error: std::io::Error| KeyError::Unreadable {
            source_name: self.source_name(),
            why: error.to_string(),
        };
        let bytes = match (&self.key_file, &self.key_command) {
            (Some(path), _) => read_key_file(path).map_err(unreadable)?,
            (None, command) => {
                let command = command.as_deref().unwrap_or_default();
                key_command::run(command, self.key_command_timeout).map_err(KeyError::Command)?
            }
        };
        let malformed = |why| KeyError::Malformed { source_name: self.source_name(), why };
        let text = text_file::decode(&bytes)
            .map_err(|_| malformed("is not text; save it as UTF-8".to_owned()))?;
        MasterKeys::parse(&text).map_err(|error| malformed(error.to_string()))
    }
}

/// A pipe would give its keys only once, and could block for ever.
fn read_key_file(path: &Path) -> std::io::Result<Vec<u8>> {
    if !path.metadata()?.is_file() {
        let why =
            "it is not a regular file (for the output of a program use --encryption-key-command)";
        return Err(std::io::Error::other(why));
    }
    text_file::read_bytes(path)
}

/// Text of the operator or of a program, for a message: without control characters, and without what may be a key.
pub(super) fn printable(text: &str) -> String {
    const KEY_DIGITS_MIN: usize = 48;
    let mut shown = String::new();
    for part in text.split_inclusive(|it: char| !it.is_ascii_hexdigit()) {
        let rest = part.trim_start_matches(|it: char| it.is_ascii_hexdigit());
        let digits = &part[..part.len() - rest.len()];
        shown.push_str(if digits.len() < KEY_DIGITS_MIN { digits } else { "<redacted>" });
        shown.extend(rest.chars().map(|it| if it.is_control() { ' ' } else { it }));
    }
    shown
}

/// Include it in a program's arguments with `#[command(flatten)]`, as a field named `encryption`.
#[derive(Clone, Debug, Default, clap::Args, Serialize)]
pub struct EncryptionArgs {
    /// Master keys of encryption at rest: 64 hexadecimal digits a line, the first is active
    #[arg(long = "encryption-key-file", id = "encryption_key_file", value_name = "FILE")]
    pub key_file: Option<PathBuf>,

    /// Shell command that prints the master keys instead, for example from a KMS
    #[arg(
        long = "encryption-key-command",
        id = "encryption_key_command",
        value_name = "COMMAND",
        conflicts_with = "encryption_key_file"
    )]
    pub key_command: Option<String>,
}

/// For programs that have no other settings.
impl From<&EncryptionArgs> for EncryptionSettings {
    fn from(arguments: &EncryptionArgs) -> Self {
        let EncryptionArgs { key_file, key_command } = arguments.clone();
        Self { key_file, key_command, ..Self::default() }
    }
}
