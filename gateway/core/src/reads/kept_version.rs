//! Repeats a read at a newer version if its own is no longer kept, and was only a lower bound.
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

/// Chooses the versions of one read.
pub struct NewerVersions {
    repetitions: u32,
    /// The read has several pages, and the safe point of a cache would pass the oldest version between them.
    is_long: bool,
}

impl NewerVersions {
    pub const fn new(is_long: bool) -> Self {
        Self { repetitions: 0, is_long }
    }

    /// The version with which a read goes on after a failure. Older ones come first, because they need no leader: the
    /// oldest that is kept, then the newest that is closed, then the present.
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

/// Runs a read of keys. Returns its result and its version; zero: the latest.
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
