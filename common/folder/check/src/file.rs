//! The file `INCARNATIONS` of a data folder. All functions block on the disk.

use crate::incarnation::{Lineage, SeenIncarnation};
use rangedb_host::SystemClock;
use rangedb_service::atomic_file::replace_json;
use rangedb_service::data_dir::DataDirError;
use rangedb_types::WallClock as _;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

pub(crate) const FILE: &str = "INCARNATIONS";
/// The content with which the next incarnation begins. It is written while the disk reserve is released, so that a
/// process also starts on a full disk.
const PREPARED_FILE: &str = "INCARNATIONS.prepared";
/// An administrator creates it to start an outdated folder once.
pub const OVERRIDE_FILE: &str = "ACCEPT_OUTDATED";
const FORMAT: u32 = 1;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct IncarnationFile {
    format: u32,
    /// The address of the last incarnation; empty if there was none.
    pub address: String,
    pub lineage: Lineage,
    pub seen: Vec<SeenIncarnation>,
}

impl IncarnationFile {
    pub const fn new(address: String, lineage: Lineage, seen: Vec<SeenIncarnation>) -> Self {
        Self { format: FORMAT, address, lineage, seen }
    }

    /// Reads the file. With the override, one that cannot be read counts as empty.
    pub fn load(folder: &Path) -> Result<Self, DataDirError> {
        let empty = || Self::new(String::new(), Lineage::default(), Vec::new());
        let stored = read(folder).map(|stored| stored.unwrap_or_else(empty));
        stored.or_else(|error| if has_override(folder) { Ok(empty()) } else { Err(error) })
    }

    /// With the override, makes the lineage contain whatever peers have seen.
    pub fn apply_override(&mut self, folder: &Path) {
        if !has_override(folder) {
            return;
        }
        tracing::warn!(
            file = OVERRIDE_FILE,
            "the data folder is used even if it is outdated; acknowledged writes may be lost"
        );
        // The time exceeds every count of starts, and the numbers of earlier overrides.
        let number = self.lineage.next_number().max(SystemClock::new().now_ms());
        self.lineage = Lineage::beginning_at(number);
    }

    /// That of the folder's last incarnation, then those of `seen`.
    pub fn counters(&self) -> impl Iterator<Item = u64> {
        let seen = self.seen.iter().map(|seen| seen.incarnation);
        self.lineage.last().into_iter().chain(seen).map(|it| it.counter)
    }

    pub fn counters_mut(&mut self) -> impl Iterator<Item = &mut u64> {
        let seen = self.seen.iter_mut().map(|seen| &mut seen.incarnation);
        self.lineage.last_mut().into_iter().chain(seen).map(|it| &mut it.counter)
    }

    pub fn store(&self, folder: &Path) -> io::Result<()> {
        replace_json(folder, FILE, self)
    }

    pub fn prepare(&self, folder: &Path) -> io::Result<()> {
        replace_json(folder, PREPARED_FILE, self)
    }
}

/// True until a start has used up the override.
pub(crate) fn has_override(folder: &Path) -> bool {
    folder.join(OVERRIDE_FILE).exists()
}

/// Makes the prepared content the present one, and uses up the override.
pub(crate) fn commit_prepared(folder: &Path) -> io::Result<()> {
    fs::rename(folder.join(PREPARED_FILE), folder.join(FILE))?;
    match fs::remove_file(folder.join(OVERRIDE_FILE)) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => File::open(folder)?.sync_all(),
    }
}

fn read(folder: &Path) -> Result<Option<IncarnationFile>, DataDirError> {
    let path = folder.join(FILE);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(DataDirError::Io { path: folder.to_owned(), source }),
    };
    let why = match serde_json::from_slice::<IncarnationFile>(&bytes) {
        Ok(stored) if stored.format == FORMAT => return Ok(Some(stored)),
        Ok(stored) => format!("format {} is not known", stored.format),
        Err(error) => format!("it cannot be read at line {}", error.line()),
    };
    Err(DataDirError::Damaged { path, why })
}
