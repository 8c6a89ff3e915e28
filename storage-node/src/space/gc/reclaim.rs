//! Removes history at once, when an administrator requests it.
//!
//! Invariant: as in every pass, the safe point is replicated before anything below it is removed.

use super::pass::{Pass, PassError, Removed};
use super::{Abandoned, CleanSlices};
use crate::execution::RequestError;
use crate::execution::state::ExecutionStates;
use rangedb_engine::Engine;
use rangedb_host::{catch_panic, poll_pause};
use rangedb_multiraft::store::{ProposeError, ReplicaHandle, Store};
use rangedb_mvcc::slices::SLICE_BYTES;
use rangedb_proto::internal::v1::ReclaimRequest;
use rangedb_types::{RangeDescriptor, RangeId, Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Writes from before the version may still be in flight when a pass begins.
const IN_FLIGHT_PAUSE: Duration = Duration::from_millis(20);
const IN_FLIGHT_LIMIT: Duration = Duration::from_secs(5);
/// A watch passes the versions of keys that it does not need within this time.
const WATCH_LAG_MAX: Duration = Duration::from_secs(10);
/// The time that watches get to pass them at once.
const WATCH_PAUSE: Duration = Duration::from_millis(250);
/// How long a compaction waits for replicas that are behind their leaders.
const APPLY_LIMIT: Duration = Duration::from_secs(20);
const NO_ROOM: &str = "a range has too many reclaimed prefixes within its history, and one more would shorten the history of its other keys; reclaim a shorter prefix, or wait until the history has passed the earlier reclaims";

/// Call before a safe point of this age is raised. A watch of keys that are not written may lag behind that version, and
/// would fail as too old; the notification makes it advance first.
pub(super) async fn let_watches_pass(store: &Store, handle: &ReplicaHandle, age: Duration) {
    if age < WATCH_LAG_MAX && store.mark_changed(handle.range_id(), handle.largest_commit()) {
        poll_pause(WATCH_PAUSE).await;
    }
}

/// Removes history on request.
pub struct Reclaimer {
    pub store: Store,
    pub engine: Arc<dyn Engine>,
    pub states: Arc<ExecutionStates>,
}

impl Reclaimer {
    /// Removes the versions of the range's keys in `span` that no read at or above the request's version can see, or
    /// marks these keys as erased. After an error, what was removed until then stays removed.
    pub async fn reclaim(
        &self,
        request: &ReclaimRequest,
        span: &Span,
    ) -> Result<(Arc<RangeDescriptor>, Removed), RequestError> {
        let (range_id, version) = (RangeId(request.range_id), Timestamp(request.version));
        let handle = self.store.replica(range_id).ok_or(RequestError::RangeNotFound(range_id))?;
        // Read before the descriptor: with bounds from before a split, the history of the right half would be removed
        // without raising its safe point.
        let leadership = handle.leadership().ok_or_else(|| not_leader(&handle))?;
        let range = handle.descriptor();
        if range.epoch.version != leadership.epoch.version {
            return Err(RequestError::NotReady("the range's bounds are changing"));
        }
        let Some(part) = range.span.intersect(span) else { return Ok((range, Removed::default())) };
        let state = self.states.get_or_create(range_id, handle.replica_id());
        // A newer one would remove no more, and end the watches that have received every change.
        let safe_point = version.min(handle.largest_commit());
        // Dropped at the end: transactions may still be running here, and only complete passes report abandoned ones.
        let abandoned = Abandoned::default();
        // Likewise, only complete passes go by slices.
        let clean = CleanSlices::new(SLICE_BYTES);
        let pass = Pass {
            engine: &self.engine,
            handle: &handle,
            state: &state,
            leadership,
            safe_point,
            tracked: &[],
            ended_until: Timestamp::ZERO,
            now: Timestamp::ZERO,
            abandoned: &abandoned,
            clean: &clean,
        };
        if request.erase {
            let erased =
                catch_panic(pass.erase_span(&part)).await.map_err(PassError::from).flatten();
            return Ok((range, erased.map_err(|error| request_error(&error, &handle))?));
        }
        let_watches_pass(&self.store, &handle, version.since(safe_point)).await;
        if request.has_history && part != range.span {
            let stored =
                catch_panic(pass.load_safe_points()).await.map_err(PassError::from).flatten();
            if !stored.map_err(|error| request_error(&error, &handle))?.has_room_for(&part) {
                return Err(RequestError::Invalid(NO_ROOM.to_owned()));
            }
        }
        let limit = Instant::now() + IN_FLIGHT_LIMIT;
        loop {
            match catch_panic(pass.remove_span(&part)).await.map_err(PassError::from).flatten() {
                Ok(removed) => return Ok((range, removed)),
                Err(PassError::WritesInFlight) if Instant::now() < limit => {
                    sleep(IN_FLIGHT_PAUSE).await
                }
                Err(error) => return Err(request_error(&error, &handle)),
            }
        }
    }

    /// Waits until the replicas of these ranges have applied these indexes, or are gone. False if one stays behind.
    pub async fn wait_until_applied(&self, indexes: impl Iterator<Item = (RangeId, u64)>) -> bool {
        let limit = Instant::now() + APPLY_LIMIT;
        for (range_id, index) in indexes {
            while self.store.replica(range_id).is_some_and(|it| it.applied_index() < index) {
                if Instant::now() >= limit {
                    return false;
                }
                sleep(IN_FLIGHT_PAUSE).await;
            }
        }
        true
    }

    /// Compacts a span to free the disk space of deleted keys. Blocks for a long time.
    pub fn compact(&self, span: &Span) -> Result<(), String> {
        self.states.indexes.reclaim(&*self.engine, span).map_err(|error| error.to_string())?;
        let bounds = rangedb_mvcc::bounds(span);
        let compacted = self.engine.compact(&bounds.lower, &bounds.upper);
        compacted.map_err(|error| error.to_string())
    }
}

fn not_leader(handle: &ReplicaHandle) -> RequestError {
    RequestError::NotLeader { leader: handle.leader(), range: handle.descriptor() }
}

fn request_error(error: &PassError, handle: &ReplicaHandle) -> RequestError {
    match error {
        PassError::Propose(ProposeError::NotLeader) => not_leader(handle),
        PassError::Mvcc(error) => RequestError::Corrupt(error.to_string()),
        PassError::WritesInFlight => {
            RequestError::NotReady("writes below the version are still in flight")
        }
        _ => RequestError::NotReady("the range changed while its history was removed"),
    }
}
