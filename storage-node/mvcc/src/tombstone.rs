//! An in-memory index of the tombstones of a range, for reads.
//!
//! A tombstone `[start, end)` at `T` hides every version of a key in its span with a commit timestamp below `T`
//! from every read at or above `T`. Versions at or above `T` are not affected.
//!
//! A deletion of several ranges is a transaction. Until it is resolved, each of its parts is an intent, which blocks
//! reads and writes of its span like the intent of a single key.

use crate::key::{SpanBounds, bounds, decode_key, split_version, versioned_key};
use crate::record::{LockRecord, TombstoneRecord};
use crate::{Mutation, Result};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{Span, Timestamp};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// The tombstones of one range at one snapshot. Lookups take no allocation, and no time if there are no tombstones.
///
/// A set is only valid with the snapshot it was loaded from: with an older snapshot it shows a state that never
/// existed, with a newer one it may miss a deletion. A caller that caches a set must make sure that no tombstone of
/// the range was written between the two snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TombstoneSet {
    /// Ordered by start, without overlap. A fragment ends where the next one starts.
    fragments: Vec<Fragment>,
    /// Deletions of transactions that are not resolved. Each has its span.
    intents: Vec<LockRecord>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Fragment {
    start: Vec<u8>,
    /// The timestamps of all tombstones that cover the fragment, in descending order.
    deleted_at: Vec<Timestamp>,
}

/// One stored tombstone.
pub(crate) struct Tombstone<'a> {
    pub(crate) start: Vec<u8>,
    pub(crate) timestamp: Timestamp,
    pub(crate) record: TombstoneRecord<'a>,
}

impl TombstoneSet {
    #[must_use]
    pub const fn empty() -> Self {
        Self { fragments: Vec::new(), intents: Vec::new() }
    }

    /// Reads every tombstone that starts in `span`, which must be the range's whole span: no tombstone of a range
    /// starts outside of it.
    ///
    /// # Errors
    /// Engine errors and damage.
    pub fn load(snapshot: &dyn Snapshot, span: &Span) -> Result<Self> {
        let (mut spans, mut intents) = (Vec::new(), Vec::new());
        for_each_tombstone(snapshot, span, |tombstone| {
            let span = Span { start: tombstone.start, end: tombstone.record.end.to_vec() };
            match tombstone.record.intent {
                Some(intent) => intents.push((intent.to_vec(), span)),
                None => spans.push((span, tombstone.timestamp)),
            }
            ControlFlow::Continue(())
        })?;
        let intents = intents.into_iter().map(|(intent, span)| {
            Ok(LockRecord { span: Some(span), ..LockRecord::decode(&intent)? })
        });
        Ok(Self { intents: intents.collect::<Result<_>>()?, ..Self::from_spans(spans) })
    }

    /// The deletions of spans whose transactions are not resolved.
    #[must_use]
    pub fn intents(&self) -> &[LockRecord] {
        &self.intents
    }

    /// The intent that deletes a key, if there is one.
    #[must_use]
    pub fn intent_over(&self, key: &[u8]) -> Option<&LockRecord> {
        self.intents.iter().find(|intent| span_of(intent).contains(key))
    }

    /// The intents that overlap a span.
    pub fn intents_over<'a>(&'a self, span: &'a Span) -> impl Iterator<Item = &'a LockRecord> {
        self.intents.iter().filter(|intent| span_of(intent).overlaps(span))
    }

    fn from_spans(mut spans: Vec<(Span, Timestamp)>) -> Self {
        spans.sort_by(|a, b| a.0.start.cmp(&b.0.start));
        let mut edges = BTreeSet::new();
        for (span, _) in &spans {
            edges.insert(span.start.clone());
            if !span.end.is_empty() {
                edges.insert(span.end.clone());
            }
        }
        // Sweep over the edges; `covering` holds the tombstones that cover the current one.
        let mut covering: Vec<(Span, Timestamp)> = Vec::new();
        let mut following = spans.into_iter().peekable();
        let mut fragments = Vec::with_capacity(edges.len());
        for start in edges {
            covering.retain(|(span, _)| span.end.is_empty() || span.end > start);
            while let Some(next) = following.next_if(|(span, _)| span.start <= start) {
                covering.push(next);
            }
            let mut deleted_at: Vec<_> = covering.iter().map(|&(_, timestamp)| timestamp).collect();
            deleted_at.sort_unstable_by(|a, b| b.cmp(a));
            fragments.push(Fragment { start, deleted_at });
        }
        Self { fragments, intents: Vec::new() }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.fragments.is_empty() && self.intents.is_empty()
    }

    /// True if any tombstone is newer than `timestamp`.
    #[must_use]
    pub fn any_after(&self, timestamp: Timestamp) -> bool {
        let newest = self.fragments.iter().filter_map(|fragment| fragment.deleted_at.first());
        newest.max().is_some_and(|newest| *newest > timestamp)
    }

    /// The newest timestamp at which any key of `span` was deleted.
    #[must_use]
    pub fn newest_over(&self, span: &Span) -> Option<Timestamp> {
        let first = self.fragments.partition_point(|fragment| fragment.start <= span.start);
        let overlapping = self.fragments[first.saturating_sub(1)..]
            .iter()
            .take_while(|fragment| span.end.is_empty() || fragment.start < span.end);
        overlapping.filter_map(|fragment| fragment.deleted_at.first().copied()).max()
    }

    /// True if a read at `read_ts` does not see the version `commit_ts` of `key`.
    #[must_use]
    pub fn hides(&self, key: &[u8], commit_ts: Timestamp, read_ts: Timestamp) -> bool {
        self.newest(key, read_ts).is_some_and(|deleted_at| commit_ts < deleted_at)
    }

    /// The newest timestamp, at or below `read_ts`, at which `key` was deleted.
    #[must_use]
    pub fn newest(&self, key: &[u8], read_ts: Timestamp) -> Option<Timestamp> {
        if self.fragments.is_empty() {
            return None;
        }
        let after = self.fragments.partition_point(|fragment| fragment.start.as_slice() <= key);
        let fragment = &self.fragments[after.checked_sub(1)?];
        fragment.deleted_at.iter().copied().find(|&deleted_at| deleted_at <= read_ts)
    }
}

/// The span of an intent of a [`TombstoneSet`].
fn span_of(intent: &LockRecord) -> &Span {
    intent.span.as_ref().expect("every intent of a tombstone has its span")
}

/// Calls `visit` with every stored tombstone that starts in `span`, in key order, until it breaks. Intents are among
/// them.
pub(crate) fn for_each_tombstone(
    snapshot: &dyn Snapshot,
    span: &Span,
    mut visit: impl FnMut(Tombstone<'_>) -> ControlFlow<()>,
) -> Result<()> {
    let SpanBounds { lower, upper } = bounds(span);
    let mut iter = snapshot.iterator(Family::RangeTombstone, &lower, &upper)?;
    let mut valid = iter.seek_to_first()?;
    while valid {
        let (encoded, timestamp) = split_version(Family::RangeTombstone, iter.key())?;
        let start = decode_key(Family::RangeTombstone, encoded)?;
        let record = TombstoneRecord::decode(iter.value())?;
        if visit(Tombstone { start, timestamp, record }).is_break() {
            return Ok(());
        }
        valid = iter.next()?;
    }
    Ok(())
}

/// The mutations that cut every tombstone of `span` in two at the split key of the range. They belong in the batch
/// that applies the split.
///
/// # Errors
/// Engine errors and damage.
pub fn tombstones_for_split(
    snapshot: &dyn Snapshot,
    span: &Span,
    split_key: &[u8],
) -> Result<Vec<Mutation>> {
    let mut mutations = Vec::new();
    let left = Span { start: span.start.clone(), end: split_key.to_vec() };
    for_each_tombstone(snapshot, &left, |tombstone| {
        let end = tombstone.record.end;
        if end.is_empty() || end > split_key {
            let part = |start: &[u8], end: &[u8]| {
                let key = versioned_key(start, tombstone.timestamp);
                let record = TombstoneRecord { end, ..tombstone.record };
                Mutation::put(Family::RangeTombstone, key, record.encode())
            };
            mutations.push(part(&tombstone.start, split_key));
            mutations.push(part(split_key, end));
        }
        ControlFlow::Continue(())
    })?;
    Ok(mutations)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn span(start: &str, end: &str) -> Span {
        Span { start: start.into(), end: end.into() }
    }

    #[test]
    fn a_tombstone_hides_what_is_older() {
        let set = TombstoneSet::from_spans(vec![(span("b", "d"), Timestamp(10))]);
        let hides = |key: &str, commit_ts, read_ts| {
            set.hides(key.as_bytes(), Timestamp(commit_ts), Timestamp(read_ts))
        };
        assert!(hides("b", 9, 10) && hides("c", 9, u64::MAX));
        assert!(!hides("b", 9, 9), "a read below it does not see it");
        assert!(!hides("b", 10, 20) && !hides("b", 11, 20), "a put at or after it is visible");
        assert!(!hides("a", 9, 20) && !hides("d", 9, 20), "outside of it");
        assert!(!TombstoneSet::empty().hides(b"a", Timestamp(1), Timestamp::MAX));
    }

    proptest! {
        #[test]
        fn fragments_hide_what_the_tombstones_hide(
            raw in prop::collection::vec((0u8..8, 0u8..8, 1u64..20), 0..8),
            key in 0u8..8, commit_ts in 0u64..20, read_ts in 0u64..20,
        ) {
            let spans: Vec<_> = raw
                .into_iter()
                .filter(|&(start, end, _)| start < end || end == 0)
                .map(|(start, end, at)| {
                    let end = if end == 0 { vec![] } else { vec![end] };
                    (Span { start: vec![start], end }, Timestamp(at))
                })
                .collect();
            let expected = spans.iter().any(|(span, at)| {
                span.contains(&[key]) && at.0 <= read_ts && commit_ts < at.0
            });
            let set = TombstoneSet::from_spans(spans);
            prop_assert_eq!(set.hides(&[key], Timestamp(commit_ts), Timestamp(read_ts)), expected);
        }
    }
}
