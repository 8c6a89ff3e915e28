//! The state of an open file, which redb does not pass on.

use crate::PageFileError;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The interval at which writes are retried while the disk is full.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Shared by a file and the owner of its database.
#[derive(Debug, Default)]
pub struct FileStatus {
    waits_when_full: AtomicBool,
    full_disk_retries: AtomicU64,
    /// After the first failure redb refuses every call, without naming the cause.
    first_failure: OnceLock<PageFileError>,
}

impl FileStatus {
    /// Whether a write that meets a full disk is repeated until it succeeds, which is the default. Switch it off before
    /// the database is closed.
    pub fn wait_when_full(&self, waits: bool) {
        self.waits_when_full.store(waits, Ordering::Relaxed);
    }

    /// How often a write was repeated because the disk is full.
    pub fn full_disk_retries(&self) -> u64 {
        self.full_disk_retries.load(Ordering::Relaxed)
    }

    /// The failure after which the database must be opened again.
    pub fn failure(&self) -> Option<&PageFileError> {
        self.first_failure.get()
    }

    /// The cause of an error of the database.
    pub fn explain(&self, error: redb::Error) -> PageFileError {
        match (self.failure(), error) {
            (Some(failure), _) => failure.clone(),
            (None, redb::Error::Corrupted(detail)) => PageFileError::Damaged { detail },
            (None, redb::Error::Io(error)) => error.into(),
            (None, error) => io::Error::other(error.to_string()).into(),
        }
    }

    /// Records a failure, and converts it for redb.
    pub(crate) fn fail(&self, error: impl Into<PageFileError>) -> redb::BackendError {
        let error = error.into();
        self.first_failure.get_or_init(|| error.clone());
        redb::BackendError::Other(Box::new(error))
    }

    /// True if the call that has failed in this way is to be repeated.
    pub(crate) fn waits_after(&self, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::StorageFull && self.waits_when_full.load(Ordering::Relaxed)
    }

    pub(crate) fn retry_while_disk_full(
        &self,
        attempt: impl Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        loop {
            match attempt() {
                Err(error) if self.waits_after(&error) => {}
                result => return result,
            }
            self.full_disk_retries.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(DISK_FULL_RETRY_INTERVAL);
        }
    }
}
