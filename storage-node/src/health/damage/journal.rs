//! What a node keeps about damage across the restart of a repair.
//!
//! Invariant: no data depends on it; an unreadable file is treated as missing.

use super::differences::Differences;
use super::removal::OtherLeader;
use rangedb_service::data_dir::FolderFiles;
use rangedb_types::Span;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const FILE: &str = "DAMAGE";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DamageJournal {
    /// The number of detections. A counter that began at zero after the restart would rarely be scraped in time.
    pub detected: u64,
    /// What was detected last, and when (Unix time).
    pub last: String,
    pub last_at_seconds: u64,
    /// The numbers of the table files that the next start removes, if the engine still lists them as damaged.
    pub files_to_remove: Vec<u64>,
    /// From feature level 6 on, by the id of the range: why the replicas that need these files may be marked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other_leaders: Option<BTreeMap<u64, OtherLeader>>,
    /// Outvoted slices, which wait to be split off and compared again.
    #[serde(skip_serializing_if = "Differences::is_empty")]
    pub outvoted_slices: Differences,
    /// The keys of outvoted replicas. The next start marks all replicas that have some of them by then.
    pub outvoted: Vec<Span>,
}

impl DamageJournal {
    pub(super) fn load(files: &FolderFiles) -> Self {
        let bytes = files.read(FILE).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    pub(super) fn store(&self, files: &FolderFiles) -> std::io::Result<()> {
        files.replace_json(FILE, self)
    }
}
