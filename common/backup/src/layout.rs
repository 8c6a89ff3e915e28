//! The names of the files of one cluster.

use rangedb_types::Timestamp;

/// An empty file. It shows that a location is the intended one, and that a key is the right one.
pub(crate) const MARKER: &str = "CLUSTER";
pub(crate) const BACKUPS: &str = "base";
pub(crate) const LOGS: &str = "log";
const HOUR_MS: u64 = 3_600_000;

/// The two forms of placement's metadata in every backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetadataFile {
    /// For a new placement quorum of the same cluster.
    Complete,
    /// What another cluster can import.
    Portable,
}

impl MetadataFile {
    pub const ALL: [Self; 2] = [Self::Complete, Self::Portable];
}

pub(crate) fn backup(version: Timestamp) -> String {
    format!("{BACKUPS}/{version}")
}

pub(crate) fn plan(version: Timestamp) -> String {
    format!("{}/PLAN", backup(version))
}

pub(crate) fn manifest(version: Timestamp) -> String {
    format!("{}/MANIFEST", backup(version))
}

pub(crate) fn metadata(version: Timestamp, file: MetadataFile) -> String {
    let name = match file {
        MetadataFile::Complete => "complete",
        MetadataFile::Portable => "portable",
    };
    format!("{}/metadata/{name}", backup(version))
}

pub(crate) fn index(version: Timestamp, part: usize) -> String {
    format!("{}/index/{part}", backup(version))
}

pub(crate) fn slice_index(version: Timestamp, part: usize, slice: usize) -> String {
    format!("{}-{slice}", index(version, part))
}

pub(crate) fn data_folder(version: Timestamp, part: usize) -> String {
    format!("{}/data/{part}", backup(version))
}

pub(crate) fn log(start: Timestamp) -> String {
    format!("{LOGS}/{start}")
}

/// Exists if backups are kept whose changes were deleted from the log.
pub(crate) fn trimmed(start: Timestamp) -> String {
    format!("{}/TRIMMED", log(start))
}

pub(crate) fn rewrites(start: Timestamp) -> String {
    format!("{}/REWRITES", log(start))
}

pub(crate) fn checkpoint(start: Timestamp) -> String {
    format!("{}/CHECKPOINT", log(start))
}

/// The folder of a change log with the files that end in the hour of a version.
pub(crate) const fn hour_of(version: Timestamp) -> u64 {
    version.physical_ms() / HOUR_MS
}

pub(crate) fn log_hour(start: Timestamp, hour: u64) -> String {
    format!("{}/{hour}", log(start))
}

pub(crate) fn log_file(start: Timestamp, after: Timestamp, until: Timestamp) -> String {
    format!("{}/{after}-{until}", log_hour(start, hour_of(until)))
}

/// The two versions in the name of a file of a change log.
pub(crate) fn parse_log_file(name: &str) -> Option<(Timestamp, Timestamp)> {
    let (after, until) = name.rsplit('/').next()?.split_once('-')?;
    Some((Timestamp(after.parse().ok()?), Timestamp(until.parse().ok()?)))
}
