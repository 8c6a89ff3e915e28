//! What an engine has found out about damage of its files.

use crate::Family;

/// A table file in which a checksum did not match. Reads of its damaged blocks fail; all other reads are correct.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedFile {
    /// Never used for another file of the engine.
    pub number: u64,
    pub family: Family,
    /// The file holds and deletes only keys of `[start, end)`.
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

impl DamagedFile {
    /// The name in the engine's folder.
    pub fn name(&self) -> String {
        format!("{:06}.sst", self.number)
    }
}

/// The known damage of an engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineDamage {
    /// The number of calls that failed with `Corruption` since the engine was opened.
    pub errors: u64,
    /// The detail of the last of these errors.
    pub last_error: String,
    /// Also those found before the engine was opened. Their families are not compacted.
    pub files: Vec<DamagedFile>,
    /// One of the files was found since the engine was opened. If a compaction found it, all writes fail until the
    /// engine is opened again.
    pub has_new_file: bool,
    /// The first damage that no removal of a file can repair, also if it was found before the engine was opened.
    pub unrepairable: Option<String>,
}
