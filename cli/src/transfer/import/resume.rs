//! The progress of an interrupted import.
//!
//! Invariants: it includes only acknowledged records, and none that is written after an unacknowledged one; it names
//! the cluster that acknowledged them, and the file by a digest of these records, so that a later line may be mended.

use crate::support::exit::Failure;
use crate::support::files::{self, Access};
use crate::support::output::{milliseconds, text_or_base64};
use crate::support::user_file::{self, shown};
use rangedb_cli_formats::{Record, excerpt};
use serde::{Deserialize, Serialize};
use std::io::{ErrorKind, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use twox_hash::XxHash64;

/// A larger file is not a state file.
const STATE_BYTES_MAX: u64 = 256 << 10;

/// A hash of bytes, or of a sequence of records. It is stored, so it never changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest(u64);

impl Digest {
    pub fn of(bytes: &[u8]) -> Self {
        Self(XxHash64::oneshot(0, bytes))
    }

    /// The digest of the sequence with one more record.
    pub fn with(self, record: &Record) -> Self {
        let ttl = record.ttl.map_or(0, milliseconds).to_le_bytes();
        let parts = [&record.key[..], &record.value[..], &ttl[..]];
        Self(parts.into_iter().fold(self.0, XxHash64::oneshot))
    }

    fn to_hex(self) -> String {
        format!("{:016x}", self.0)
    }
}

/// The progress of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Progress {
    /// Number of acknowledged records from the start of the file.
    pub records: u64,
    /// The key of the last one. It is only read, because a key may be a user's value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_key: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_key_base64: Option<String>,
    /// The digest of these records. The release `c098985` stores none of the following fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    digest: Option<String>,
    /// The id of the cluster, if the importing user may know it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The name of the imported file, for people.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    file: Option<String>,
    /// The number after which `--append` has begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows_before: Option<u64>,
    /// The records after these, while they are written in key order. The release `49b7c6a0` refuses a state with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub section: Option<Box<Section>>,
}

/// Consecutive records of the file that were sorted on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Section {
    /// Number of records from the start of the file to the end of the section.
    pub end: u64,
    /// The progress in the sorted records, as if they were a file.
    pub written: Progress,
}

impl Progress {
    pub fn new(records: u64, digest: Digest) -> Self {
        Self { records, digest: Some(digest.to_hex()), ..Self::default() }
    }

    pub fn with_section(&self, section: Option<Section>) -> Self {
        Self { section: section.map(Box::new), ..self.clone() }
    }

    /// True if the acknowledged records have this digest. A state without one has the key of the last record.
    pub fn ends_with(&self, key: &[u8], digest: Digest) -> bool {
        match &self.digest {
            Some(stored) => *stored == digest.to_hex(),
            None => text_or_base64(key) == (self.last_key.clone(), self.last_key_base64.clone()),
        }
    }
}

/// The file that stores the progress.
#[derive(Clone, Debug)]
pub struct StateFile {
    path: PathBuf,
    /// The name of the imported file.
    file: String,
    /// The id of the cluster that this run writes to.
    pub cluster: Option<String>,
    /// The number after which this run appends rows.
    pub rows_before: Option<u64>,
}

impl StateFile {
    /// The state file that the user names.
    pub fn at(path: &Path, imported: &Path) -> Result<Self, Failure> {
        let state =
            Self { path: path.to_owned(), file: shown(imported), cluster: None, rows_before: None };
        let probe = files::create_temporary(path, Access::Owner)
            .and_then(|(_, path)| std::fs::remove_file(path));
        probe.map_err(|error| Failure::usage(state.failure("cannot write", &error).message))?;
        Ok(state)
    }

    /// The default state file: next to the imported file, or in `state_folder` if that place cannot be written. `None` if
    /// neither can, and for a pipe, whose name says nothing about its content.
    pub fn default_for(imported: &Path, state_folder: Option<PathBuf>) -> Option<Self> {
        if user_file::is_descriptor(imported) || !imported.is_file() {
            return None;
        }
        let mut beside = imported.as_os_str().to_owned();
        beside.push(".import-state");
        Self::at(Path::new(&beside), imported).ok().or_else(|| {
            let (folder, whole) = (state_folder?.join("imports"), imported.canonicalize().ok()?);
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder).ok()?;
            Self::at(&folder.join(Digest::of(whole.as_os_str().as_bytes()).to_hex()), &whole).ok()
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the progress of the last run; `None` if there was none.
    /// Refuses the state of another cluster.
    pub fn load(&self) -> Result<Option<Progress>, Failure> {
        let mut text = Vec::new();
        let file = std::fs::File::open(&self.path);
        match file.and_then(|file| file.take(STATE_BYTES_MAX).read_to_end(&mut text)) {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.failure("cannot read", &error)),
        }
        let progress: Progress = serde_json::from_slice(&text).map_err(|_| {
            let path = shown(&self.path);
            Failure::other(format!(
                "invalid import state, delete it to import from the start: {path}"
            ))
        })?;
        match (&progress.cluster, &self.cluster) {
            (Some(stored), Some(own)) if stored != own => {
                let stored = excerpt(stored.as_bytes());
                Err(self.refusal(&format!("belongs to another cluster ({stored}, not {own})")))
            }
            _ => Ok(Some(progress)),
        }
    }

    /// The error for a state that does not fit this run.
    pub fn refusal(&self, why: &str) -> Failure {
        let path = shown(&self.path);
        Failure::usage(format!(
            "the import state {why}; delete the state file {path} to import from the start"
        ))
    }

    /// Replaces the state file atomically and syncs it.
    pub fn save(&self, progress: Progress) -> Result<(), Failure> {
        let (cluster, file) = (self.cluster.clone(), Some(self.file.clone()));
        let progress = Progress { cluster, file, rows_before: self.rows_before, ..progress };
        let write = || {
            let line = serde_json::to_string(&progress)? + "\n";
            files::replace(&self.path, line.as_bytes(), Access::Owner)
        };
        write().map_err(|error: std::io::Error| self.failure("cannot write", &error))
    }

    /// Deletes the state file after a complete import.
    pub fn remove(&self) -> Result<(), Failure> {
        match std::fs::remove_file(&self.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(self.failure("cannot remove", &error))
            }
            _ => Ok(()),
        }
    }

    fn failure(&self, what: &str, error: &dyn std::error::Error) -> Failure {
        Failure::other(format!("{what} {}: {error}", shown(&self.path)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state_in(folder: &tempfile::TempDir) -> StateFile {
        StateFile::at(&folder.path().join("s"), Path::new("a.tsv")).unwrap()
    }

    #[test]
    fn a_state_survives_and_can_be_forgotten() {
        let folder = tempfile::tempdir().unwrap();
        let (state, digest) = (state_in(&folder), Digest::of(b"records"));
        assert_eq!(state.load().unwrap(), None);
        state.save(Progress::new(12, digest)).unwrap();
        let progress = state.load().unwrap().unwrap();
        assert_eq!((progress.records, progress.file.as_deref()), (12, Some("a.tsv")));
        assert!(progress.ends_with(b"k", digest) && !progress.ends_with(b"k", Digest::default()));
        state.remove().unwrap();
        state.remove().unwrap();
        assert_eq!(state.load().unwrap(), None);
    }

    #[test]
    fn a_damaged_state_is_refused_with_its_name() {
        let folder = tempfile::tempdir().unwrap();
        let state = state_in(&folder);
        std::fs::write(state.path(), "").unwrap();
        assert!(state.load().unwrap_err().message.contains("delete it"));
    }

    #[test]
    fn the_state_is_kept_elsewhere_if_it_cannot_be_beside_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let elsewhere = folder.path().join("state");
        let state_of = |name: &str, state_folder| {
            std::fs::write(folder.path().join(name), "").unwrap();
            StateFile::default_for(&folder.path().join(name), state_folder).map(|it| it.path)
        };
        assert_eq!(state_of("a", None), Some(folder.path().join("a.import-state")));
        // No name can be longer. Permissions would not stop the root user.
        let longest = "a".repeat(255);
        assert!(state_of(&longest, Some(elsewhere.clone())).unwrap().starts_with(elsewhere));
        assert_eq!(state_of(&longest, None), None);
    }
}
