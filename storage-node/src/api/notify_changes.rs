//! Serves NotifyChanges: tells a gateway which of its spans have changed keys in ranges that this node leads.
//!
//! Invariant: after a change of a span there is a message about it, unless the stream ends.

use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use rangedb_multiraft::store::{ChangeFeed, Store};
use rangedb_proto::internal::v1::{ChangedSpan, ChangedSpans, NotifiedSpan, NotifyChangesRequest};
use rangedb_types::{RangeId, Span, Timestamp, is_before_end};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

/// A change that comes this soon after a message waits as long, so that frequent changes are combined.
const PAUSE: Duration = Duration::from_micros(500);
/// Maximum number of spans of one stream.
const SPANS_MAX: usize = 1_000_000;

/// The spans of one stream by their starts. They do not overlap.
#[derive(Default)]
struct NotifiedSpans {
    by_start: BTreeMap<Vec<u8>, (Vec<u8>, u64)>,
    starts: HashMap<u64, Vec<u8>>,
}

impl NotifiedSpans {
    fn update(&mut self, request: NotifyChangesRequest) -> Result<(), Status> {
        for id in request.removed {
            if let Some(start) = self.starts.remove(&id)
                && self.by_start.get(&start).is_some_and(|(_, known)| *known == id)
            {
                self.by_start.remove(&start);
            }
        }
        for span in request.added {
            let (start, end) = (span.start.to_vec(), span.end.to_vec());
            self.starts.insert(span.id, start.clone());
            self.by_start.insert(start, (end, span.id));
        }
        if self.by_start.len() > SPANS_MAX {
            return Err(Status::resource_exhausted(format!(
                "a stream has at most {SPANS_MAX} spans"
            )));
        }
        Ok(())
    }

    /// The ids of the spans that overlap some keys.
    fn overlapping<'a>(&'a self, range: &'a Span) -> impl Iterator<Item = u64> + 'a {
        let first = self.by_start.range(..=range.start.clone()).next_back();
        let inside = self.by_start.range(range.start.clone()..);
        let inside = inside.filter(|(start, _)| **start != range.start);
        let inside = inside.take_while(|(start, _)| is_before_end(start, &range.end));
        let first = first.filter(|(_, (end, _))| is_before_end(&range.start, end));
        first.into_iter().chain(inside).map(|(_, (_, id))| *id)
    }
}

/// The state of one stream.
struct Notifications {
    requests: Streaming<NotifyChangesRequest>,
    feed: Arc<ChangeFeed>,
    spans: NotifiedSpans,
    store: Store,
    stop: CancellationToken,
    sent_at: Instant,
}

/// Serves one stream.
pub(super) fn serve(
    store: Store,
    requests: Streaming<NotifyChangesRequest>,
    stop: CancellationToken,
) -> BoxStream<'static, Result<ChangedSpans, Status>> {
    let feed = store.subscribe_changes();
    let (spans, sent_at) = (NotifiedSpans::default(), Instant::now());
    let notifications = Notifications { requests, feed, spans, store, stop, sent_at };
    // The gateway waits for the first message: from then on it hears of every change.
    let first = stream::once(async { Ok(ChangedSpans::default()) });
    let rest = stream::try_unfold(notifications, |mut notifications| async move {
        Ok(notifications.next().await?.map(|message| (message, notifications)))
    });
    first.chain(rest).boxed()
}

impl Notifications {
    /// The next message; `None` at the end of the stream.
    async fn next(&mut self) -> Result<Option<ChangedSpans>, Status> {
        loop {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return Ok(None),
                request = self.requests.next() => {
                    let Some(request) = request else { return Ok(None) };
                    let request = request?;
                    // What changed before this message arrived was not notified for the new spans.
                    let added = request.added.iter();
                    let spans: Vec<_> = added.filter_map(|span| self.present_state(span)).collect();
                    self.spans.update(request)?;
                    if !spans.is_empty() {
                        return Ok(Some(ChangedSpans { spans }));
                    }
                }
                changed = self.feed.take() => {
                    let spans = self.changed_spans(&changed);
                    if !spans.is_empty() {
                        if self.sent_at.elapsed() < PAUSE {
                            tokio::time::sleep(PAUSE).await;
                        }
                        self.sent_at = Instant::now();
                        return Ok(Some(ChangedSpans { spans }));
                    }
                }
            }
        }
    }

    /// The largest version in the ranges of a span that this node leads.
    fn present_state(&self, span: &NotifiedSpan) -> Option<ChangedSpan> {
        let keys = Span { start: span.start.to_vec(), end: span.end.to_vec() };
        let ranges = self.store.overlapping(&keys).into_iter();
        let replicas = ranges.filter_map(|range| self.store.replica(range.range_id));
        let version = replicas.filter(|it| it.is_leader()).map(|it| it.largest_commit()).max()?;
        Some(ChangedSpan { id: span.id, version: version.0 })
    }

    fn changed_spans(&self, changed: &[(RangeId, Span, Timestamp)]) -> Vec<ChangedSpan> {
        let mut versions: BTreeMap<u64, u64> = BTreeMap::new();
        for (range_id, keys, version) in changed {
            let Some(replica) = self.store.replica(*range_id) else { continue };
            // Keys that were split off meanwhile are marked again by the leader of their new range.
            let Some(keys) = replica.descriptor().span.intersect(keys) else { continue };
            for id in self.spans.overlapping(&keys) {
                let known = versions.entry(id).or_default();
                *known = (*known).max(version.0);
            }
        }
        versions.into_iter().map(|(id, version)| ChangedSpan { id, version }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notified(id: u64, start: &'static str, end: &'static str) -> NotifiedSpan {
        NotifiedSpan { id, start: start.into(), end: end.into() }
    }

    #[test]
    fn a_change_concerns_the_spans_that_overlap_its_keys() {
        let mut spans = NotifiedSpans::default();
        let added = vec![notified(1, "b", "d"), notified(2, "d", "f"), notified(3, "m", "")];
        spans.update(NotifyChangesRequest { added, ..Default::default() }).unwrap();
        let over = |start: &str, end: &str| {
            let range = Span { start: start.into(), end: end.into() };
            spans.overlapping(&range).collect::<Vec<_>>()
        };
        assert_eq!(over("", ""), [1, 2, 3]);
        assert_eq!(over("c", "d"), [1]);
        assert_eq!(over("d", "e"), [2]);
        assert_eq!(over("f", "m"), [0_u64; 0]);
        assert_eq!(over("x", "z"), [3]);
        // A feed that replaces another one may be added before the other one is removed.
        let added = vec![notified(4, "d", "g")];
        spans.update(NotifyChangesRequest { added, ..Default::default() }).unwrap();
        spans.update(NotifyChangesRequest { removed: vec![1, 2], ..Default::default() }).unwrap();
        assert_eq!(spans.overlapping(&Span::all()).collect::<Vec<_>>(), [4, 3]);
    }
}
