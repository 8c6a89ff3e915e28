//! Whether a write to the log has failed. All further writes are refused then.

use super::UNSYNCED_FILE;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) struct Broken {
    is_set: AtomicBool,
    unsynced_file: PathBuf,
}

impl Broken {
    pub fn new(folder: &Path) -> Self {
        Self { is_set: AtomicBool::new(false), unsynced_file: folder.join(UNSYNCED_FILE) }
    }

    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    /// After a failed sync the kernel may drop unsynced writes, as a power failure does. An empty [`UNSYNCED_FILE`]
    /// tells the next start so. That needs no sync: after a reboot the content of the file is outdated in any case.
    pub fn set(&self) {
        self.is_set.store(true, Ordering::Release);
        // The file is absent if every acknowledged write is synced.
        let _ = File::options().write(true).truncate(true).open(&self.unsynced_file);
    }
}
