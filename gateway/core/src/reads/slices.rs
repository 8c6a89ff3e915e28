//! Divides the read of a large range into slices (`docs/internals/ranges.md#reads-by-slice`).
//!
//! Invariant: slices cover their span exactly, whatever bounds a node has named.

use super::range_read::{PageDeadline, RangeQuery, RangeReader};
use crate::dispatch::{Dispatcher, ReadOptions, ReadPolicy};
use bytes::Bytes;
use rangedb_proto::v1::RangeStatus;
use rangedb_service::calls::SMALL_BYTES_MAX;
use rangedb_types::key::is_system_key;
use rangedb_types::{Span, is_before_end};
use std::sync::Arc;
use tokio::time::Instant;

/// A count or a query asks for slices with the page after so many, because most reads have ended by then.
pub const PAGES_BEFORE_SLICES: u32 = 2;
/// A smaller range is not worth a call for its slices.
const SLICED_RANGE_BYTES_MIN: u64 = 16 << 20;

/// Divides a span at those of the bounds that lie inside it and ascend. Returns at least one slice.
/// None begins at a system key, because clients get these bounds in cursors and lists, and may not name such keys.
pub fn slices(mut span: Span<Bytes>, bounds: &[Bytes]) -> Vec<Span<Bytes>> {
    let mut slices = Vec::new();
    for bound in bounds {
        if *bound > span.start && is_before_end(bound, &span.end) && !is_system_key(bound) {
            // A copy does not keep the whole message of the node in memory.
            let end = Bytes::copy_from_slice(bound);
            slices.push(Span { start: std::mem::replace(&mut span.start, end.clone()), end });
        }
    }
    slices.push(span);
    slices
}

/// The bounds between the slices of a listed range within a span, for a reader that plans its parts beforehand. There
/// are none if the range does not answer.
pub async fn slice_bounds(
    dispatcher: &Arc<Dispatcher>,
    range: &RangeStatus,
    within: &Span,
    deadline: Instant,
) -> Vec<Bytes> {
    let span = Span { start: range.start.to_vec(), end: range.end.to_vec() }.intersect(within);
    let is_worth = range.size_bytes() >= SLICED_RANGE_BYTES_MIN && Instant::now() < deadline;
    let Some(span) = span.filter(|_| is_worth) else { return Vec::new() };
    let Ok(version) = dispatcher.timestamp(deadline).await else { return Vec::new() };
    let span: Span<Bytes> = span.into();
    let all = RangeQuery::of_span(span.clone(), SMALL_BYTES_MAX);
    let first_key = RangeQuery { limit: Some(1), keys_only: true, ..all };
    let policy = ReadPolicy::StaleRead;
    let at = ReadOptions { version, policy, background: true, ..ReadOptions::default() };
    let reader =
        RangeReader::new(Arc::clone(dispatcher), first_key, at, PageDeadline::Until(deadline));
    let bounds = Box::pin(reader.slice_bounds()).await.unwrap_or_default();
    slices(span, &bounds).into_iter().skip(1).map(|slice| slice.start).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_cover_their_span_whatever_the_bounds_are() {
        let span = |start: &'static str, end: &'static str| -> Span<Bytes> {
            Span { start: start.into(), end: end.into() }
        };
        let bounds = ["", "a", "b", "d", "d", "c", "x", "z"].map(Bytes::from);
        assert_eq!(slices(span("b", "x"), &bounds), [span("b", "d"), span("d", "x")]);
        assert_eq!(slices(span("x", ""), &bounds), [span("x", "z"), span("z", "")]);
        assert_eq!(slices(span("", ""), &[]), [span("", "")]);
        let reserved = ["_/users", "m"].map(Bytes::from);
        assert_eq!(slices(span("", ""), &reserved), [span("", "m"), span("m", "")]);
    }
}
