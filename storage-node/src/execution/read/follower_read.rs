//! Reads on replicas that do not lead: see `docs/closed-timestamps.md`.

use super::reader::{ReadAt, Reader, confirm_by_quorum};
use super::values::{GetResult, page, values};
use super::view::RangeSnapshot;
use crate::execution::error::RequestError;
use crate::execution::replica::LocalReplica;
use crate::execution::target::Target;
use bytes::Bytes;
use rangedb_host::Backoff;
use rangedb_mvcc::{Page, ScanOptions};
use rangedb_types::{Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Pauses between two checks of the applied index.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(16);

const NOT_CLOSED: RequestError =
    RequestError::NotReady("the replica has not closed the read version");
pub(super) const OTHER_BOUNDS: RequestError =
    RequestError::NotReady("the replica has other bounds");

/// A read that any replica may execute.
pub struct FollowerRead {
    pub replica: Arc<dyn LocalReplica>,
    /// The version of the bounds that the sender knows.
    pub epoch_version: u64,
    /// The index that must be applied; zero if the version must be closed instead.
    pub index: u64,
    pub at: ReadAt,
    /// Maximum bytes of values in the answer.
    pub bytes_max: usize,
    pub deadline: Instant,
}

impl Reader {
    /// Reads some keys.
    ///
    /// # Errors
    /// Any error of a read. Also `NotReady` if the replica may miss writes at or below the version.
    pub async fn get_from_follower(&self, request: FollowerRead, keys: Vec<Bytes>) -> GetResult {
        let (at, bytes_max) = (request.at.clone(), request.bytes_max);
        self.read_from_follower(request, move |view, span| {
            if keys.iter().any(|key| !span.contains(key)) {
                return Err(OTHER_BOUNDS);
            }
            view.check_version(at.version, &keys, &[])?;
            values(view, &keys, at.context(), bytes_max)
        })
        .await
    }

    /// Reads a page of a range.
    ///
    /// # Errors
    /// As [`Self::get_from_follower`].
    pub async fn scan_from_follower(
        &self,
        request: FollowerRead,
        span: Span,
        options: ScanOptions,
    ) -> Result<Page, RequestError> {
        let at = request.at.clone();
        self.read_from_follower(request, move |view, whole| {
            let span = whole.intersect(&span).ok_or(OTHER_BOUNDS)?;
            view.check_version(at.version, &[], std::slice::from_ref(&span))?;
            page(view, &span, at.context(), &options)
        })
        .await
    }

    pub(super) async fn read_from_follower<T: Send + 'static>(
        &self,
        request: FollowerRead,
        read: impl FnOnce(&RangeSnapshot, &Span) -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let deadline = request.deadline;
        wait_until_applied(&*request.replica, request.index, deadline).await?;
        self.run_job(deadline, move |engine| {
            let replica = &*request.replica;
            // Read before the snapshot is taken, so the snapshot contains at least this index.
            let before = replica.applied_index();
            let Some((view, range, applied)) = RangeSnapshot::of_replica(engine, replica)? else {
                return Err(RequestError::RangeNotFound(replica.range_id()));
            };
            if range.epoch.version != request.epoch_version {
                return Err(OTHER_BOUNDS);
            }
            let applied = applied.max(before);
            let closed = match request.index {
                0 => request.at.version <= replica.closed_timestamp(applied),
                index => index <= applied,
            };
            if !closed {
                return Err(NOT_CLOSED);
            }
            read(&view, &range.span)
        })
        .await?
    }

    /// Closes a timestamp on the leader and confirms its leadership. Returns the index that a follower must have
    /// applied to read at that timestamp.
    ///
    /// # Errors
    /// Any error of a read.
    pub async fn close_timestamp(
        &self,
        target: &Target,
        version: Timestamp,
        deadline: Instant,
    ) -> Result<u64, RequestError> {
        self.await_writes(target, version, deadline).await?;
        let index = target.replica().applied_index();
        // The round is needed even with a lease: it sends the commit index to the followers.
        confirm_by_quorum(target, deadline).await?;
        // A change of bounds that was committed before the round is applied by now.
        if target.is_current() { Ok(index) } else { Err(target.outdated()) }
    }
}

async fn wait_until_applied(
    replica: &dyn LocalReplica,
    index: u64,
    deadline: Instant,
) -> Result<(), RequestError> {
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    while replica.applied_index() < index {
        let pause = backoff.step();
        if Instant::now() + pause >= deadline {
            return Err(NOT_CLOSED);
        }
        sleep(pause).await;
    }
    Ok(())
}
