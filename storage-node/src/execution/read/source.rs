//! The entry of all reads at a version, on leaders and on followers (`docs/internals/closed-timestamps.md`).
//!
//! The two differ only in how they prove that their snapshot has every write up to the version. A leader closes the
//! version and confirms its leadership. A follower relies on an index or a closed timestamp from its leader.

use super::ReadPool;
use super::confirmation::{Confirmation, confirm_by_quorum, is_final};
use super::reader::{ReadAt, Reader};
use super::view::RangeSnapshot;
use crate::execution::error::RequestError;
use crate::execution::latch::ReadKeys;
use crate::execution::replica::LocalReplica;
use crate::execution::target::Target;
use bytes::Bytes;
use futures::FutureExt as _;
use rangedb_host::Backoff;
use rangedb_types::{Span, Timestamp, planted};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Pauses between two checks of the applied index.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(16);

const NOT_CLOSED: RequestError =
    RequestError::NotReady("the replica has not closed the read version");
const OTHER_BOUNDS: RequestError = RequestError::NotReady("the replica has other bounds");

/// The replica that answers a read.
#[derive(Clone)]
pub enum ReadSource {
    /// The caller has checked the keys of the read against the bounds of the target.
    Leader(Target),
    /// A replica that may be a follower. The keys of the read are checked later, against the range bounds in the engine
    /// snapshot.
    AnyReplica {
        replica: Arc<dyn LocalReplica>,
        /// The range's `epoch.version` in the gateway's route. The read is refused if the replica has another one.
        bounds_version: u64,
        /// The log index that the replica must apply before it reads. Zero: the replica's closed timestamp must cover
        /// the read version instead.
        index: u64,
    },
}

impl ReadSource {
    pub const fn leader(&self) -> Option<&Target> {
        match self {
            Self::Leader(target) => Some(target),
            Self::AnyReplica { .. } => None,
        }
    }

    pub(super) fn replica(&self) -> &dyn LocalReplica {
        match self {
            Self::Leader(target) => target.replica(),
            Self::AnyReplica { replica, .. } => &**replica,
        }
    }

    pub(super) const fn bounds_version(&self) -> u64 {
        match self {
            Self::Leader(target) => target.leadership.epoch.version,
            Self::AnyReplica { bounds_version, .. } => *bounds_version,
        }
    }

    /// Refuses keys outside the bounds of the snapshot.
    pub(super) fn check_keys(&self, bounds: &Span, keys: &[Bytes]) -> Result<(), RequestError> {
        let is_inside = self.leader().is_some() || keys.iter().all(|key| bounds.contains(key));
        if is_inside { Ok(()) } else { Err(OTHER_BOUNDS) }
    }

    /// The part of a span inside the bounds of the snapshot.
    pub(super) fn clip(&self, bounds: &Span, span: Span) -> Result<Span, RequestError> {
        if self.leader().is_some() { Ok(span) } else { bounds.intersect(&span).ok_or(OTHER_BOUNDS) }
    }
}

impl Reader {
    /// Waits for the writes that a read of `keys`, or else of the whole range, must show, and confirms the leader's
    /// lease. Call it before [`Self::read_closed`].
    pub(super) async fn await_version(
        &self,
        source: &ReadSource,
        at: &ReadAt,
        keys: Option<ReadKeys<'_>>,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        match source {
            ReadSource::Leader(target) => {
                let gate = &target.state().timestamp_gate;
                let skips_oracle = at.is_past && !gate.reads_overtake_writes(at.version);
                if !skips_oracle && at.version > target.replica().largest_commit() {
                    self.check_not_in_future(at.version, deadline).await?;
                }
                // The own writes of a pessimistic transaction are visible at any version.
                let is_final = at.reader.is_zero() && is_final(target, at.version);
                let confirmation = if is_final { None } else { Confirmation::request(target) };
                self.close_and_await(target, at.version, keys, deadline).await?;
                if let Some(confirmation) = confirmation {
                    confirmation.wait(deadline).boxed().await?;
                    let mut confirmed = target.state().confirmed_version.lock();
                    *confirmed = at.version.max(*confirmed);
                }
                Ok(())
            }
            ReadSource::AnyReplica { replica, index, .. } => {
                wait_until_applied(&**replica, *index, deadline).await
            }
        }
    }

    /// Runs `read` on a thread of `pool`, with a snapshot that is complete up to `version` and the range's bounds in it.
    /// `NotReady` if a follower may miss writes.
    pub(super) async fn read_closed<T, Read>(
        &self,
        pool: &ReadPool,
        source: &ReadSource,
        version: Timestamp,
        deadline: Instant,
        read: Read,
    ) -> Result<T, RequestError>
    where
        T: Send + 'static,
        Read:
            FnOnce(&RangeSnapshot, &ReadSource, &Span) -> Result<T, RequestError> + Send + 'static,
    {
        let own = source.clone();
        let index = match source {
            ReadSource::AnyReplica { index, .. } => *index,
            ReadSource::Leader(target) => {
                let read = move |view: &RangeSnapshot| {
                    read(view, &own, own.leader().expect("a clone of the leader").span())
                };
                return self.read_leased_on(pool, target, deadline, read).await;
            }
        };
        self.run_job(pool, deadline, move |engine| {
            let replica = own.replica();
            // The applied index is read first, so the snapshot contains at least this index.
            let before = replica.applied_index();
            let Some((view, range, applied)) = RangeSnapshot::of_replica(engine, replica)? else {
                return Err(RequestError::RangeNotFound(replica.range_id()));
            };
            if range.epoch.version != own.bounds_version() {
                return Err(OTHER_BOUNDS);
            }
            let applied = applied.max(before);
            let closed = match index {
                0 => version <= replica.closed_timestamp(applied),
                index => index <= applied,
            };
            if !closed && !planted!("follower-reads-too-early") {
                return Err(NOT_CLOSED);
            }
            read(&view, &own, &range.span)
        })
        .await?
    }

    /// Closes a timestamp on the leader and confirms its leadership. Returns the index that a follower must have
    /// applied to read at that timestamp.
    pub async fn close_timestamp(
        &self,
        target: &Target,
        version: Timestamp,
        deadline: Instant,
    ) -> Result<u64, RequestError> {
        self.await_writes(target, version, deadline).await?;
        let index = target.replica().applied_index();
        // The ReadIndex round is needed even with a lease, because it sends the commit index to the followers.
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
