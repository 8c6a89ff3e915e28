//! Recognises an engine of the release before feature levels. It has the same format number as today's, but no family
//! for expiring versions.

use rocksdb::{DB, Options};
use std::path::Path;

/// The column families of that release, in the order of their names.
pub const OLD_FAMILIES: [&str; 6] = ["data", "default", "lock", "meta", "range_tombstone", "write"];

/// True if `path` holds an engine of the release before feature levels. Changes no file. False also if the folder
/// cannot be read: opening it then names the cause.
pub fn has_old_format(path: &Path) -> bool {
    let mut options = Options::default();
    options.set_max_open_files(64);
    let mut families = DB::list_cf(&options, path).unwrap_or_default();
    families.sort();
    // A creation that was interrupted may have the same families, but has not stored its format.
    families == OLD_FAMILIES
        && DB::open_for_read_only(&options, path, false)
            .is_ok_and(|db| db.get("rangedb-engine-format").is_ok_and(|format| format.is_some()))
}
