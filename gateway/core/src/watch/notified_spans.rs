//! The spans about which storage nodes notify this gateway. Pure.
//!
//! Nodes expect spans that do not overlap, and those of different feeds may. So they are cut at each other's bounds. If
//! feed 1 needs `a..m` and feed 2 needs `f..z`, there are three pieces: `a..f` for 1, `f..m` for both, and `m..z` for 2.
//!
//! Invariant: a piece that changes gets a new id. A node answers a new id with the present state of its keys, which
//! replaces the notifications that were under way with the old one.

use rangedb_proto::internal::v1::{NotifiedSpan, NotifyChangesRequest};
use rangedb_types::{Span, end_bound};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;

/// Maximum number of spans that one message registers at a node.
const MESSAGE_SPANS_MAX: usize = 256;

struct Piece {
    span: Span,
    /// The ids of the feeds that need the span. Never empty.
    feeds: BTreeSet<u64>,
}

#[derive(Default)]
pub(super) struct NotifiedSpans {
    pieces: HashMap<u64, Piece>,
    by_start: BTreeMap<Vec<u8>, u64>,
    last_id: u64,
    /// The ids of the spans that storage nodes must start or stop reporting, collected since the last
    /// [`Self::take_changes`].
    added: BTreeSet<u64>,
    removed: Vec<u64>,
}

impl NotifiedSpans {
    /// The feeds to notify when a node reports a change in the span with this id; none if the id is no longer
    /// registered.
    pub(super) fn feeds(&self, id: u64) -> impl Iterator<Item = u64> {
        self.pieces.get(&id).into_iter().flat_map(|piece| piece.feeds.iter().copied())
    }

    /// Registers a feed for the keys of a span, or unregisters it if `is_needed` is false.
    pub(super) fn set(&mut self, feed: u64, span: &Span, is_needed: bool) {
        let mut cut: Vec<Piece> = Vec::new();
        let mut push = |span: Span, mut feeds: BTreeSet<u64>, is_inside: bool| {
            if is_inside && is_needed {
                feeds.insert(feed);
            } else if is_inside {
                feeds.remove(&feed);
            }
            if !feeds.is_empty() {
                cut.push(Piece { span, feeds });
            }
        };
        let mut rest = Some(span.clone());
        for id in self.overlapping(span) {
            let Piece { span: old, feeds } = self.remove(id);
            let inside = old.intersect(span).expect("the piece overlaps the span");
            let unfilled = rest.take().expect("pieces do not overlap");
            before(&old, &inside).into_iter().for_each(|it| push(it, feeds.clone(), false));
            before(&unfilled, &inside).into_iter().for_each(|it| push(it, BTreeSet::new(), true));
            push(inside.clone(), feeds.clone(), true);
            after(&old, &inside).into_iter().for_each(|it| push(it, feeds.clone(), false));
            rest = after(&unfilled, &inside);
        }
        rest.into_iter().for_each(|it| push(it, BTreeSet::new(), true));
        cut.into_iter().for_each(|piece| self.insert(piece));
    }

    /// The messages that tell a storage node which watched spans were removed and added since the last call.
    pub(super) fn take_changes(&mut self) -> Vec<NotifyChangesRequest> {
        let (added, removed) = (std::mem::take(&mut self.added), std::mem::take(&mut self.removed));
        let removal =
            (!removed.is_empty()).then(|| NotifyChangesRequest { removed, ..Default::default() });
        removal.into_iter().chain(self.messages(added)).collect()
    }

    /// The messages that subscribe a new stream to a node to the changes of all spans that this gateway watches.
    pub(super) fn all(&self) -> Vec<NotifyChangesRequest> {
        self.messages(self.by_start.values().copied())
    }

    fn messages(&self, ids: impl IntoIterator<Item = u64>) -> Vec<NotifyChangesRequest> {
        let on_wire = |id| {
            let Span { start, end } = self.pieces[&id].span.clone();
            NotifiedSpan { id, start: start.into(), end: end.into() }
        };
        let spans: Vec<_> = ids.into_iter().map(on_wire).collect();
        let chunks = spans.chunks(MESSAGE_SPANS_MAX);
        chunks.map(|it| NotifyChangesRequest { added: it.to_vec(), ..Default::default() }).collect()
    }

    /// The ids of the registered spans that overlap `span`, in key order.
    fn overlapping(&self, span: &Span) -> Vec<u64> {
        let end = end_bound(&span.end);
        let backwards = self.by_start.range::<[u8], _>((Bound::Unbounded, end)).rev();
        let overlaps = |id: &u64| self.pieces[id].span.overlaps(span);
        let mut ids: Vec<_> = backwards.map(|(_, id)| *id).take_while(overlaps).collect();
        ids.reverse();
        ids
    }

    /// Registers the span of `piece` under a new id, after merging it with adjacent spans that the same feeds need.
    fn insert(&mut self, mut piece: Piece) {
        let previous = self.by_start.range::<Vec<u8>, _>(..&piece.span.start).next_back();
        let previous =
            previous.map(|(_, id)| *id).filter(|id| self.pieces[id].span.end == piece.span.start);
        if let Some(id) = previous.filter(|id| self.pieces[id].feeds == piece.feeds) {
            piece.span.start = self.remove(id).span.start;
        }
        let next =
            self.by_start.get(&piece.span.end).copied().filter(|_| !piece.span.end.is_empty());
        if let Some(id) = next.filter(|id| self.pieces[id].feeds == piece.feeds) {
            piece.span.end = self.remove(id).span.end;
        }
        self.last_id += 1;
        self.added.insert(self.last_id);
        self.by_start.insert(piece.span.start.clone(), self.last_id);
        self.pieces.insert(self.last_id, piece);
    }

    fn remove(&mut self, id: u64) -> Piece {
        let piece = self.pieces.remove(&id).expect("both maps have the same pieces");
        self.by_start.remove(&piece.span.start);
        if !self.added.remove(&id) {
            self.removed.push(id);
        }
        piece
    }
}

/// The keys of `whole` below its `part`.
fn before(whole: &Span, part: &Span) -> Option<Span> {
    (whole.start != part.start)
        .then(|| Span { start: whole.start.clone(), end: part.start.clone() })
}

/// The keys of `whole` above its `part`.
fn after(whole: &Span, part: &Span) -> Option<Span> {
    (whole.end != part.end).then(|| Span { start: part.end.clone(), end: whole.end.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every span over three bounds, in every sequence of three changes, against a set of feeds for each key.
    #[test]
    fn a_node_has_one_span_for_each_needed_key_which_names_its_feeds() {
        let bounds = ["", "b", "c", "d"];
        let spans = bounds
            .iter()
            .flat_map(|start| bounds.map(|end| Span::new((*start).into(), end.into())));
        let kinds = [(1, true), (2, true), (1, false)];
        let changes: Vec<_> =
            spans.flatten().flat_map(|span| kinds.map(|it| (span.clone(), it))).collect();
        let count = changes.len();
        for number in 0..count.pow(3) {
            let (mut spans, mut node) = (NotifiedSpans::default(), BTreeMap::new());
            let mut keys = [b"a", b"b", b"c", b"d"].map(|key| (key, BTreeSet::new()));
            for step in 0..3 {
                let (span, (feed, is_needed)) = &changes[number / count.pow(step) % count];
                spans.set(*feed, span, *is_needed);
                for (_, feeds) in keys.iter_mut().filter(|(key, _)| span.contains(*key)) {
                    if *is_needed {
                        feeds.insert(*feed)
                    } else {
                        feeds.remove(feed)
                    };
                }
                for message in spans.take_changes() {
                    message.removed.iter().for_each(|id| assert!(node.remove(id).is_some()));
                    let span = |it: NotifiedSpan| {
                        (it.id, Span { start: it.start.to_vec(), end: it.end.to_vec() })
                    };
                    node.extend(message.added.into_iter().map(span));
                }
            }
            for (key, feeds) in &keys {
                let ids = node.iter().filter(|(_, span)| span.contains(*key)).map(|(id, _)| *id);
                let notified: Vec<BTreeSet<_>> = ids.map(|id| spans.feeds(id).collect()).collect();
                assert_eq!(
                    notified,
                    Vec::from_iter(Some(feeds.clone()).filter(|it| !it.is_empty()))
                );
            }
            let runs = keys.chunk_by(|a, b| a.1 == b.1).filter(|run| !run[0].1.is_empty());
            assert_eq!(node.len(), runs.count(), "neighbours with the same feeds are joined");
        }
    }
}
