//! Why a job, or a request for one, has failed.

use rangedb_backup::Error as ArchiveError;
use rangedb_gateway_core::backoff::Backoff;
use rangedb_gateway_core::errors::Failure;
use rangedb_placement_client::PlacementError;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};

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

    pub const fn is_location_full(&self) -> bool {
        matches!(self, Self::Archive(ArchiveError::Full { .. }))
    }

    pub const fn is_keyspace_full(&self) -> bool {
        matches!(self, Self::Cluster(Failure::KeyspaceFull { .. }))
    }
}

impl From<JobError> for Status {
    fn from(error: JobError) -> Self {
        let message = error.to_string();
        match error {
            JobError::Cluster(Failure::ChangeRefused { code: Code::Unknown, .. }) => {
                Self::unknown(message)
            }
            JobError::Cluster(failure) => failure.into(),
            JobError::Placement(error) => error.into(),
            JobError::Archive(ArchiveError::Invalid(_)) => {
                Failure::invalid("location", message).into()
            }
            JobError::Archive(_) | JobError::Refused(_) => {
                Failure::ChangeRefused { code: Code::FailedPrecondition, message }.into()
            }
        }
    }
}

/// The retries of one read or write.
pub struct Retries {
    left: u32,
    backoff: Backoff,
}

impl Retries {
    pub const fn new() -> Self {
        Self { left: RETRIES_MAX, backoff: Backoff::new(RETRY_PAUSE_FIRST, RETRY_PAUSE_MAX) }
    }

    /// Pauses before the next attempt, or returns the error if there is to be none.
    pub async fn pause_after(&mut self, error: JobError) -> Result<(), JobError> {
        if self.left == 0 || !error.is_retryable() {
            return Err(error);
        }
        self.left -= 1;
        tokio::time::sleep(self.backoff.pause()).await;
        Ok(())
    }
}

/// Consecutive errors of a job, which are logged as a warning only once. The default gives no warning.
#[derive(Clone, Copy, Default)]
pub struct ErrorStreak {
    unwarned_since: Option<Instant>,
}

impl ErrorStreak {
    pub fn begin() -> Self {
        Self { unwarned_since: Some(Instant::now()) }
    }

    /// True for the first call after the errors have lasted for `tolerated`.
    pub fn take_warning(&mut self, tolerated: Duration) -> bool {
        self.unwarned_since.take_if(|since| since.elapsed() >= tolerated).is_some()
    }
}
