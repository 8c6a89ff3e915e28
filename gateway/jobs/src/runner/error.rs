//! Why a job, or a request for one, has failed.

use rangedb_gateway_core::backoff::Backoff;
use rangedb_gateway_core::errors::Failure;
use rangedb_placement_client::PlacementError;
use std::time::Duration;

/// How often one read or write is repeated before the job reports the error, and the pauses in between.
const RETRIES_MAX: u32 = 6;
const RETRY_PAUSE_FIRST: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum JobError {
    #[error(transparent)]
    Archive(#[from] rangedb_backup::Error),
    #[error(transparent)]
    Cluster(#[from] Failure),
    #[error(transparent)]
    Placement(#[from] PlacementError),
    /// The job does not fit the state of the cluster.
    #[error("{0}")]
    Refused(String),
}

impl JobError {
    /// True if the job may succeed later, by itself or after an administrator has made space.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Archive(error) => error.is_retryable(),
            Self::Cluster(failure) => !matches!(
                failure,
                Failure::Invalid { .. }
                    | Failure::ReadOnly { .. }
                    | Failure::TooLarge { .. }
                    | Failure::VersionTooOld { .. }
            ),
            Self::Placement(error) => error.is_retryable(),
            Self::Refused(_) => false,
        }
    }

    pub(super) const fn is_keyspace_full(&self) -> bool {
        matches!(self, Self::Cluster(Failure::KeyspaceFull { .. }))
    }
}

/// The retries of one read or write.
pub(super) struct Retries {
    left: u32,
    backoff: Backoff,
}

impl Retries {
    pub(super) const fn new() -> Self {
        Self { left: RETRIES_MAX, backoff: Backoff::new(RETRY_PAUSE_FIRST, RETRY_PAUSE_MAX) }
    }

    /// Pauses before the next attempt, or returns the error if there is to be none.
    pub(super) async fn pause_after(&mut self, error: JobError) -> Result<(), JobError> {
        if self.left == 0 || !error.is_retryable() {
            return Err(error);
        }
        self.left -= 1;
        tokio::time::sleep(self.backoff.pause()).await;
        Ok(())
    }
}
