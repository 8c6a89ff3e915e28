//! Closes a version in many ranges at once, and proves which of them have no change up to it.
//!
//! The proof is that of an empty history: the range is closed at the version, no write at or below it is in flight, no
//! intent may become a version, nothing newer than the caller's position is applied, and the lease holds and is confirmed.
//! No write is awaited; the caller reads the history of the other ranges. The engine is read once for each applied index.

use super::confirmation::{Confirmation, is_final};
use super::reader::Reader;
use super::view::RangeSnapshot;
use crate::execution::error::RequestError;
use crate::execution::state::SettledState;
use crate::execution::target::Target;
use rangedb_engine::Engine;
use rangedb_mvcc::state::{AppliedState, HistoryFloor, RangeRecord as _};
use rangedb_mvcc::{ReadContext, check_no_intents};
use rangedb_types::{Timestamp, planted};
use tokio::time::Instant;

impl Reader {
    /// Closes `version` in each range. Returns the range's applied index if it provably has no change above the
    /// timestamp that comes with it, and otherwise zero. An entry of `ranges` is `None` if this node does not lead that
    /// range.
    pub async fn close_ranges(
        &self,
        ranges: Vec<Option<(Target, Timestamp)>>,
        version: Timestamp,
        deadline: Instant,
    ) -> Result<Vec<u64>, RequestError> {
        self.check_not_in_future(version, deadline).await?;
        let request = |range: &Option<(Target, Timestamp)>| {
            let (target, _) = range.as_ref()?;
            Some(target).filter(|it| !is_final(it, version)).and_then(Confirmation::request)
        };
        let confirmations: Vec<_> = ranges.iter().map(request).collect();
        let close = move |engine: &dyn Engine| {
            let index = |(target, after)| unchanged_index(engine, &target, after, version);
            ranges.into_iter().map(|range| range.and_then(index).unwrap_or(0)).collect()
        };
        let mut indexes: Vec<u64> = self.run_job(&self.pool, deadline, close).await?;
        for (index, confirmation) in indexes.iter_mut().zip(confirmations) {
            if let Some(confirmation) = confirmation.filter(|_| *index != 0)
                && !confirmation.by_round(deadline).await
            {
                *index = 0;
            }
        }
        Ok(indexes)
    }
}

/// The applied index, if the range has no change above `after` and can get none up to `version`. Blocks on the engine.
fn unchanged_index(
    engine: &dyn Engine,
    target: &Target,
    after: Timestamp,
    version: Timestamp,
) -> Option<u64> {
    let (replica, state) = (target.replica(), target.state());
    if replica.largest_commit() > after || !state.timestamp_gate.close(target.term(), version) {
        return None;
    }
    // No write at or below `version` is in flight any more. A write stays in flight until the applied index covers it,
    // so this index includes all such writes.
    let applied_index = replica.applied_index();
    let known = state.settled.lock().filter(|known| known.applied_index == applied_index);
    let settled = known.or_else(|| {
        let loaded = load_settled(engine, target).ok()?;
        *state.settled.lock() = Some(loaded);
        Some(loaded)
    })?;
    let is_confirmed = replica.lease_holds(target.term()) && target.is_current();
    (is_confirmed && settled.newest <= after).then_some(settled.applied_index)
}

/// Reads the applied index and the newest version of a range. Fails with `KeyLocked` if the range has an intent.
fn load_settled(engine: &dyn Engine, target: &Target) -> Result<SettledState, RequestError> {
    let view = RangeSnapshot::open(engine, target)?;
    let (snapshot, range_id) = (&*view.snapshot, target.range_id());
    if !planted!("watch-passes-intents") {
        check_no_intents(snapshot, &view.metadata.tombstones, target.span(), ReadContext::LATEST)?;
    }
    let applied = AppliedState::load(snapshot, range_id)?.unwrap_or_default();
    // The range has no history below `HistoryFloor`. Treat that version like a change, so that a reader from below it
    // gets an error from a real read instead of being told that nothing has changed.
    let floor = HistoryFloor::load(snapshot, range_id)?.map_or(Timestamp::ZERO, |floor| floor.0);
    Ok(SettledState { applied_index: applied.index, newest: applied.max_version.max(floor) })
}
