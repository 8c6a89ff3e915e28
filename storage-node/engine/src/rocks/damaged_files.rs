//! Records the table files in which a checksum did not match, and keeps compactions away from them.
//!
//! A compaction that reads a damaged block makes RocksDB refuse all writes until it is opened again, and then the same
//! compaction would start. Invariant: a family with a known damaged file is not compacted, also after a restart. An
//! empty marker file `DAMAGED-<number>` stores that knowledge; if a marker is lost, the damage is found again.

use super::error::convert;
use super::manifest::{self, TableFile};
use super::open::from_io;
use super::{Database, RocksEngine};
use crate::{DamagedFile, Engine as _, EngineDamage, EngineError, Family, Result};
use rocksdb::LiveFile;
use std::path::{Path, PathBuf};
use std::sync::{MutexGuard, PoisonError};

/// RocksDB ignores files with unknown names.
const MARKER_PREFIX: &str = "DAMAGED-";

/// The numbers of the files that have a marker.
pub(super) fn marked_numbers(folder: &Path) -> Result<Vec<u64>> {
    let entries = std::fs::read_dir(folder).map_err(|error| from_io(folder, &error))?;
    let number = |entry: std::fs::DirEntry| {
        entry.file_name().to_str()?.strip_prefix(MARKER_PREFIX)?.parse().ok()
    };
    Ok(entries.flatten().filter_map(number).collect())
}

impl Database {
    pub(super) fn damage(&self) -> MutexGuard<'_, EngineDamage> {
        self.borrow_owner().damage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn may_compact(&self, family: Family) -> bool {
        self.damage().files.iter().all(|file| file.family != family)
    }

    /// Converts an error, and records it if it reports damage.
    pub(super) fn record_error(&self, error: rocksdb::Error) -> EngineError {
        let error = convert(error);
        let EngineError::Corruption { detail } = &error else { return error };
        let is_new =
            |damage: &EngineDamage, number| damage.files.iter().all(|it| it.number != number);
        let number = file_number(detail).filter(|number| is_new(&self.damage(), *number));
        let file = number.and_then(|number| self.live_file(number).ok().flatten());
        let mut has_marker = false;
        if let Some((file, _)) = &file {
            // Without a marker the next error tries again. The option fails only if RocksDB has stopped compacting.
            has_marker = std::fs::write(self.marker(file.number), []).is_ok();
            let _ = self.set_compactions(file.family, false);
        }
        let mut damage = self.damage();
        damage.errors += 1;
        damage.last_error.clone_from(detail);
        if let Some((file, _)) = file.filter(|(it, _)| has_marker && is_new(&damage, it.number)) {
            damage.files.push(file);
            damage.has_new_file = true;
        }
        error
    }

    /// Loads the marked files of a database that was opened without compactions, and starts the compactions of the
    /// other families.
    pub(super) fn load_damaged_files(&self, marked: &[u64]) -> Result<()> {
        for &number in marked {
            if let Some((file, _)) = self.live_file(number)? {
                self.damage().files.push(file);
            } else {
                let marker = self.marker(number);
                std::fs::remove_file(&marker).map_err(|error| from_io(&marker, &error))?;
            }
        }
        let mut intact = Family::ALL.into_iter().filter(|family| self.may_compact(*family));
        intact.try_for_each(|family| self.set_compactions(family, true))
    }

    fn set_compactions(&self, family: Family, is_on: bool) -> Result<()> {
        let option = ("disable_auto_compactions", if is_on { "false" } else { "true" });
        self.db().set_options_cf(self.handle(family), &[option]).map_err(convert)
    }

    fn marker(&self, number: u64) -> PathBuf {
        self.db().path().join(format!("{MARKER_PREFIX}{number:06}"))
    }

    /// A file and its level; `None` if it is not part of a family.
    fn live_file(&self, number: u64) -> Result<Option<(DamagedFile, u32)>> {
        let describe = |file: LiveFile| {
            let family = Family::ALL.into_iter().find(|it| it.name() == file.column_family_name)?;
            let start = file.start_key.unwrap_or_default();
            let mut end = file.end_key.unwrap_or_default();
            end.push(0);
            Some((DamagedFile { number, family, start, end }, file.level.unsigned_abs()))
        };
        let mut files = self.db().live_files().map_err(convert)?.into_iter();
        Ok(files.find(|file| file_number(&file.name) == Some(number)).and_then(describe))
    }
}

impl RocksEngine {
    /// Must be called right after `open`, which has written a manifest without a torn end. The levels of the files are
    /// stable, because their families are not compacted. The next `open` deletes the files and their markers.
    pub(crate) fn remove_damaged_files(self, numbers: &[u64]) -> Result<()> {
        let mut tables = Vec::new();
        for file in self.damage().files.iter().filter(|file| numbers.contains(&file.number)) {
            if let Some((DamagedFile { number, family, .. }, level)) =
                self.database.live_file(file.number)?
            {
                // RocksDB numbers the families in the order of their creation, after its default family.
                tables.push(TableFile { family_id: family.number(), level, number });
            }
        }
        self.close()?;
        let (folder, env) = (self.path.clone(), self.tuning.env().cloned());
        drop(self);
        manifest::remove_tables(&folder, env.as_ref(), &tables)
            .map_err(|error| from_io(&folder, &error))
    }
}

/// The number of the last table file that a text names.
fn file_number(text: &str) -> Option<u64> {
    let (path, _) = text.rsplit_once(".sst")?;
    path.rsplit(['/', ' ']).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_the_database_have_numbers() {
        assert_eq!(file_number("mismatch in /d 7/000012.sst offset 3 size 9"), Some(12));
        assert_eq!(file_number("/000012.sst"), Some(12));
        assert_eq!(file_number("mismatch in /d/load/data-000012.sst"), None);
        assert_eq!(file_number("bad block contents"), None);
    }
}
