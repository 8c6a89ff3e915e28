//! Merges the files of neighbouring runs.
//!
//! A run's file has a few MiB, and RocksDB never merges files of the last level that no later write overlaps. Once a
//! family has more files than the engine may keep open, each ingestion therefore starts one small compaction.

use super::{LEVELS, RocksEngine};
use crate::Family;
use crate::rocks::Database;
use parking_lot::Mutex;
use rocksdb::LiveFile;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

const MERGED_FILES: usize = 16;
const MERGED_BYTES_MAX: u64 = 96 << 20;
/// A merge makes each of its files at least this many times larger, so that a key is rewritten only a few times.
const GROWTH_MIN: u64 = 4;

/// The thread of the latest merge.
#[derive(Default)]
pub(in crate::rocks) struct SmallFiles(Mutex<Option<JoinHandle<()>>>);

impl SmallFiles {
    pub(super) fn wait_for_merge(&self) {
        if let Some(merge) = self.0.lock().take() {
            // The panic hook has reported a panic of the thread.
            let _ = merge.join();
        }
    }
}

impl Drop for SmallFiles {
    /// The thread keeps the database open.
    fn drop(&mut self) {
        self.wait_for_merge();
    }
}

impl RocksEngine {
    /// Starts a merge in the background, if one is needed and none is running.
    #[expect(clippy::disallowed_methods, reason = "the simulation does not run RocksDB")]
    pub(super) fn merge_small_files(&self, family: Family) {
        let mut running = self.small_files.0.lock();
        if running.as_ref().is_some_and(|merge| !merge.is_finished())
            || self.file_count(family, 0..LEVELS) <= self.tuning.settings().open_files_max.into()
        {
            return;
        }
        let database = Arc::clone(&self.database);
        let bytes_max = MERGED_BYTES_MAX.min(self.compaction_bytes_max.load(Ordering::Relaxed));
        let merge = move || {
            if let Some((first, last)) = keys_to_merge(&database, family, bytes_max) {
                database.compact(family, &first, &last);
            }
        };
        // Without a thread, the next ingestion tries again.
        *running = std::thread::Builder::new().name("merge-runs".to_owned()).spawn(merge).ok();
    }
}

/// The first and the last key of neighbouring small files.
fn keys_to_merge(
    database: &Database,
    family: Family,
    bytes_max: u64,
) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut files = database.db().live_files().ok()?;
    files.retain(|file| file.column_family_name == family.name() && file.level == LEVELS - 1);
    files.sort_by(|a, b| a.start_key.cmp(&b.start_key));
    let are_small = |neighbours: &&[LiveFile]| {
        let mut sizes = neighbours.iter().map(|file| file.size as u64);
        let total: u64 = sizes.clone().sum();
        total <= bytes_max && sizes.all(|size| size * GROWTH_MIN <= total)
    };
    let neighbours = files.windows(MERGED_FILES).find(are_small)?;
    neighbours.first()?.start_key.clone().zip(neighbours.last()?.end_key.clone())
}
