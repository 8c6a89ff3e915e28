//! Looks up routes: the ranges that overlap a span, and their leaders.

use crate::leader::LeaderState;
use crate::leader::view::View;
use crate::metrics::LOOKUPS;
use crate::state::{State, have_gap};
use rangedb_proto::internal::v1 as wire;
use rangedb_types::{MonotonicTime, RangeDescriptor, Span};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

/// How long a request waits for a gap of the range map to close. After 3 s a gateway would try another member.
const GAP_WAIT_MAX: Duration = Duration::from_secs(2);

pub(super) fn routes(
    leader: &LeaderState,
    request: &wire::LookupRangesRequest,
) -> Result<Vec<wire::Route>, Status> {
    let span = super::convert::span(&request.start, &request.end)?;
    let limit = super::admin::page_size(request.limit);
    LOOKUPS.inc();
    Ok(leader.with_state(|state, view, now| {
        state.ranges_overlapping(&span).take(limit).map(|range| route(view, range, now)).collect()
    }))
}

/// The route of a stored range, with its leader if that is known.
pub(super) fn route(view: &View, stored: &RangeDescriptor, now: MonotonicTime) -> wire::Route {
    let range = newest_descriptor(view, stored);
    let leader = view
        .leader_of(range.range_id, now)
        .and_then(|node_id| range.replica_on(node_id))
        .map_or(0, |replica| replica.replica_id.get());
    wire::Route { range: Some(range.into()), leader_replica_id: leader }
}

/// The reported descriptor if it is newer than the stored one and has the same bounds. Only stored ranges are
/// guaranteed not to overlap.
pub(super) fn newest_descriptor<'a>(
    view: &'a View,
    stored: &'a RangeDescriptor,
) -> &'a RangeDescriptor {
    view.range(stored.range_id)
        .map(|reported| &reported.descriptor)
        .filter(|reported| {
            reported.epoch.version == stored.epoch.version && reported.epoch.at_least(stored.epoch)
        })
        .unwrap_or(stored)
}

/// One page of the ranges that overlap a span, and the first range of the next page.
pub(super) fn page<'a>(
    state: &'a State,
    span: &'a Span,
    limit: usize,
) -> (Vec<&'a RangeDescriptor>, Option<&'a RangeDescriptor>) {
    let mut ranges = state.ranges_overlapping(span);
    let page: Vec<_> = ranges.by_ref().take(limit).collect();
    (page, ranges.next())
}

/// Repeats `find` while it answers `NotFound` and the range map has a gap. The two parts of a split are reported
/// separately, the right one only after its election, so one of them is missing for a moment.
pub(super) async fn wait_for_range<T>(
    leader: &LeaderState,
    find: impl Fn() -> Result<T, Status>,
) -> Result<T, Status> {
    let deadline = Instant::now() + GAP_WAIT_MAX;
    let mut revisions = leader.consensus.revisions();
    loop {
        match find() {
            Err(status) if status.code() == Code::NotFound => {}
            other => return other,
        }
        let has_gap = leader.consensus.read(|it| have_gap(it.ranges()));
        if !has_gap || !matches!(timeout_at(deadline, revisions.changed()).await, Ok(Ok(()))) {
            // The gap may have closed since the last attempt.
            return find();
        }
    }
}
