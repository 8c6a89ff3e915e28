//! Repeats a read at a newer version if its version is no longer kept, and the client did not ask for that exact
//! version.
//!
//! The maximum age of a stale read may reach below a safe point: in a cache, after a reclaim, or beyond `gc_retention`.
//! Invariant: versions only increase, so the read stays as fresh as it was asked for.

use crate::dispatch::{Dispatcher, ReadOptions};
use crate::errors::Failure;
use rangedb_types::Timestamp;
use tokio::time::Instant;

/// The age of a version that every replica has closed, and that caches still keep.
const CLOSED_AGE_MS: u64 = 3_500;
/// The number of versions that are tried after the first one.
const REPETITIONS_MAX: u32 = 8;

/// Chooses ever newer versions for a read that fails with `VersionTooOld`.
pub struct NewerVersions {
    repetitions: u32,
    /// True for a read of several pages. Such a read skips the oldest kept version, which the safe point of a cache
    /// would pass between two pages.
    is_long: bool,
}

impl NewerVersions {
    pub const fn new(is_long: bool) -> Self {
        Self { repetitions: 0, is_long }
    }

    /// The version to try after `VersionTooOld`; any other failure is returned. Older versions are tried first, because
    /// they need no leader: the oldest that is kept, then one that all replicas have closed, then the present.
    pub async fn after(
        &mut self,
        dispatcher: &Dispatcher,
        failure: Failure,
        deadline: Instant,
    ) -> Result<Timestamp, Failure> {
        let Failure::VersionTooOld { oldest } = failure else { return Err(failure) };
        self.repetitions += 1;
        let version = match self.repetitions + u32::from(self.is_long) {
            1 => oldest,
            2 => {
                let now = dispatcher.timestamps.estimate().unwrap_or_default();
                Timestamp::new(now.physical_ms().saturating_sub(CLOSED_AGE_MS), 0)
            }
            _ if self.repetitions > REPETITIONS_MAX => return Err(failure),
            _ => dispatcher.timestamp(deadline).await?,
        };
        Ok(version.max(oldest))
    }
}

/// Runs a read, and repeats it at newer versions if necessary and `at.accepts_newer` allows it. Returns the result and
/// the version that was read; zero: the latest.
pub async fn read_at_kept_version<T, F>(
    dispatcher: &Dispatcher,
    mut at: ReadOptions,
    deadline: Instant,
    read: impl Fn(ReadOptions) -> F,
) -> Result<(T, Timestamp), Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let mut versions = NewerVersions::new(false);
    loop {
        match read(at.clone()).await {
            Err(failure) if at.accepts_newer => {
                at.version = Box::pin(versions.after(dispatcher, failure, deadline)).await?;
            }
            result => return Ok((result?, at.version)),
        }
    }
}
